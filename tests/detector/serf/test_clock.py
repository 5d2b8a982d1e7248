"""Lamport clocks, and false Lamport times."""

from __future__ import annotations

import pytest

from serfmp.detector.effects import Count, Log, OpenStream, Publish
from serfmp.detector.serf.clock import HALF, LEAP, STEP, LamportClock
from serfmp.detector.serf.received_queries import NO_BROADCAST
from serfmp.model.events import UserEventReceived
from serfmp.wire.push_pull import encode_push_pull
from serfmp.wire.serf_messages import QueryMessage, UserEvent
from serfmp.wire.serf_state import EventSlot, PushPullState, encode_push_pull_state
from serfmp.wire.snapshot import CLOCK_MAX
from tests.detector.rig import PORT, Rig


@pytest.mark.parametrize(("clock", "seen", "after"), [(5, 4, 5), (5, 5, 6), (5, 9, 10), (1, 0, 1)])
def test_witnessing_moves_a_clock_above_what_was_seen(clock: int, seen: int, after: int) -> None:
    lamport = LamportClock(clock)
    lamport.witness(seen)
    assert lamport.time == after


def test_incrementing_issues_the_present_time() -> None:
    clock = LamportClock()
    assert [clock.increment(), clock.increment(), clock.time] == [1, 2, 3]


def test_a_clock_never_wraps() -> None:
    clock = LamportClock()
    clock.witness(2**64 - 2)
    clock.increment()
    clock.witness(2**64 - 2)
    assert clock.time == 2**64 - 2


@pytest.mark.parametrize(
    ("clock", "ltime", "believed"),
    [
        (1, HALF + STEP, True),
        (1, HALF + STEP + 1, False),
        (HALF + 9, HALF + 9 + STEP, True),
        (HALF + 9, HALF + 10 + STEP, False),
        (1, 2**64 - 1, False),
    ],
)
def test_a_clock_believes_the_lower_half_and_a_step(clock: int, ltime: int, believed: bool) -> None:
    assert LamportClock(clock).is_plausible(ltime) is believed


@pytest.mark.parametrize(
    ("clock", "ltime", "after"),
    [
        (1, HALF + LEAP, HALF + LEAP + 1),
        (1, HALF + 3 * LEAP, HALF + LEAP + 1),
        (HALF + LEAP + 1, HALF + 3 * LEAP, HALF + 2 * LEAP + 2),
        (9, 3, 9),
        (9, CLOCK_MAX + 1, 9),
        (9, 2**64 - 1, 9),
    ],
)
def test_a_clock_catches_up_in_leaps_but_does_not_follow_to_the_end(clock: int, ltime: int, after: int) -> None:
    lamport = LamportClock(clock)
    lamport.catch_up(ltime)
    assert lamport.time == after


def test_an_exchange_that_another_node_starts_does_not_move_the_clocks_far() -> None:
    """No other node would hear of it, so this node would drop their next events as old."""
    rig = Rig()
    rig.alive("x")
    rig.take()
    state = PushPullState(
        2**40, {"x": 2**40}, event_ltime=2**40, events=(EventSlot(2**39, (("e", b""),)),), query_ltime=2**40
    )
    rig.merge(encode_push_pull_state(state), started=False)
    assert rig.core._serf.clocks == (1, 1, 1)
    rig.merge(encode_push_pull_state(state), started=True)
    assert rig.core._serf.clocks == (2**40 + 1, 2**40, 2**40 + 1)


def test_a_node_asks_others_when_a_peer_sends_a_state_that_is_far_ahead() -> None:
    rig = Rig()
    rig.alive("x")
    rig.take()
    state = encode_push_pull_state(PushPullState(2**40, {}, event_ltime=2**40, query_ltime=2**40))
    for stream in range(3):
        request = encode_push_pull(False, [], state)
        rig.core.receive_stream(stream, request, ("127.0.0.9", 40000), rig.now)
        while rig.core.work(rig.now, 100):
            pass
    exchanges = [effect.destination for effect in rig.take() if isinstance(effect, OpenStream)]
    assert exchanges == [rig.node("x").endpoint]


def test_the_rest_of_a_state_with_the_highest_clock_is_used() -> None:
    rig = Rig()
    rig.alive("x")
    rig.take()
    end = 2**64 - 1
    state = PushPullState(end, {"x": 7, "y": end}, ("y",), end, (EventSlot(3, (("e", b""),)),), end)
    rig.merge(encode_push_pull_state(state))
    effects = rig.take()
    events = [effect.event for effect in effects if isinstance(effect, Publish)]
    assert [event.name for event in events if isinstance(event, UserEventReceived)] == ["e"]
    assert rig.core._serf.clocks == (8, 4, 1)
    assert effects.count(Count("serfmp.refused.ltime")) == 3
    assert sum("Ignored Lamport time" in effect.text for effect in effects if isinstance(effect, Log)) == 1


def test_a_message_that_does_not_spread_does_not_move_a_clock_far() -> None:
    rig = Rig()
    address = bytes((127, 0, 0, 9))
    rig.serf(UserEvent(2**40, "e", bytes(2000), coalesce=False))
    rig.serf(QueryMessage(2**40, 1, address, PORT, "x", (), NO_BROADCAST, 0, 10**9, "q", b""))
    assert rig.core._serf.clocks[1:] == (1, 1)
    rig.serf(UserEvent(512, "e", bytes(2000), coalesce=False))
    rig.serf(QueryMessage(512, 1, address, PORT, "x", (), NO_BROADCAST, 0, 10**9, "q", b""))
    assert rig.core._serf.clocks[1:] == (513, 513)


def test_events_are_replayed_in_spite_of_a_false_time() -> None:
    rig = Rig()
    rig.core._serf.begin_join(["peer"], replay=False)
    state = PushPullState(1, event_ltime=2**64 - 1, query_ltime=1)
    rig.merge(encode_push_pull_state(state), join=True)
    rig.take()
    rig.serf(UserEvent(1, "e", b"", coalesce=False))
    assert len(rig.events()) == 1
