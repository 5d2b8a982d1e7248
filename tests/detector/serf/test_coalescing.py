"""Coalescing: the result is published once and in time, even if detectors are killed."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from serfmp.detector.effects import Count, Log
from serfmp.detector.journal import Recovered
from serfmp.detector.serf.coalescing import (
    EVENT_BYTES,
    LOGGED_NAMES_LIMIT,
    MEMBERS_LIMIT,
    ROW_OVERHEAD,
    USER_EVENTS_LIMIT,
)
from serfmp.model.events import Event, EventKind, MembersChanged, UserEventReceived
from serfmp.model.members import MemberStatus
from serfmp.model.requests import EventRequest, LeaveRequest
from serfmp.wire.serf_messages import JoinIntent, LeaveIntent, UserEvent
from tests.detector.rig import OWN, Rig
from tests.harness.tiers import examples

LONGEST = 3.0
QUIET = 1.0


def rig(**config: Any) -> Rig:
    """Return a core with coalescing that has published its own join."""
    made = Rig(coalesce_period=LONGEST, quiescent_period=QUIET, **config)
    made.pass_time(LONGEST)
    made.take()
    return made


def successor(of: Rig, **config: Any) -> Rig:
    """Return the successor of a killed detector."""
    of.take()
    generation = of.core._context.generation + 1
    recovered = Recovered.read(of.saved.items())
    made = Rig(recovered, generation, of.now, coalesce_period=LONGEST, quiescent_period=QUIET, **config)
    made.saved = dict(of.saved)
    return made


def member_events(events: list[Event]) -> list[tuple[str, list[str]]]:
    """Return kinds and names of member events, in order."""
    return [
        (event.kind.label, [member.name for member in event.members])
        for event in events
        if isinstance(event, MembersChanged)
    ]


def payloads(events: list[Event]) -> list[tuple[str, bytes]]:
    """Return names and payloads of user events, in order."""
    return [(event.name, event.payload) for event in events if isinstance(event, UserEventReceived)]


# --- members ----------------------------------------------------------------------------------------------------------


def test_members_that_join_together_are_one_event_sorted_by_name() -> None:
    cluster = rig()
    for name in ("c", "a", "b"):
        cluster.alive(name)
    assert cluster.events() == []
    cluster.pass_time(QUIET)
    assert member_events(cluster.events()) == [("member-join", ["a", "b", "c"])]


def test_member_changes_and_log_lines_do_not_wait() -> None:
    cluster = rig()
    cluster.alive("x")
    assert {member.name for member in cluster.core.members()} == {OWN, "x"}
    assert "EventMemberJoin: x" in repr(cluster.take())


def test_a_join_and_an_update_are_both_published_with_the_latest_tags() -> None:
    cluster = rig()
    cluster.alive("x", 1)
    cluster.alive("x", 2, meta=b"\xff\x81\xa4role\xa3web")
    cluster.pass_time(QUIET)
    events = cluster.events()
    assert member_events(events) == [("member-join", ["x"]), ("member-update", ["x"])]
    assert [event.members[0].tags for event in events if isinstance(event, MembersChanged)] == [{"role": "web"}] * 2


def test_an_update_is_published_once() -> None:
    cluster = rig()
    cluster.alive("x", 1)
    cluster.pass_time(QUIET)
    cluster.alive("x", 2, meta=b"\xff\x81\xa4role\xa3web")
    cluster.pass_time(QUIET)
    cluster.alive("y")
    cluster.pass_time(QUIET)
    assert member_events(cluster.events()) == [("member-join", ["x"]), ("member-update", ["x"]), ("member-join", ["y"])]


def test_a_member_that_fails_and_returns_within_a_batch_causes_no_event() -> None:
    cluster = rig()
    cluster.alive("x", 1)
    cluster.pass_time(QUIET)
    cluster.events()
    cluster.dead("x", 1)
    cluster.alive("x", 2)
    cluster.pass_time(LONGEST)
    assert member_events(cluster.events()) == []


def test_a_member_that_returns_with_other_tags_causes_an_update() -> None:
    cluster = rig()
    cluster.alive("x", 1)
    cluster.pass_time(QUIET)
    cluster.events()
    cluster.dead("x", 1)
    cluster.alive("x", 2, meta=b"\xff\x81\xa4role\xa3web")
    cluster.pass_time(QUIET)
    assert member_events(cluster.events()) == [("member-update", ["x"])]


def test_a_leave_and_a_prune_are_both_published() -> None:
    cluster = rig()
    cluster.alive("x", 1)
    cluster.pass_time(QUIET)
    cluster.events()
    cluster.serf(LeaveIntent(50, "x", prune=True))
    cluster.dead("x", 1, sender="x")
    cluster.pass_time(QUIET)
    assert member_events(cluster.events()) == [("member-leave", ["x"]), ("member-reap", ["x"])]


def test_a_member_that_joins_and_fails_within_a_batch_has_failed() -> None:
    cluster = rig()
    cluster.alive("x", 1)
    cluster.dead("x", 1)
    cluster.pass_time(QUIET)
    assert member_events(cluster.events()) == [("member-failed", ["x"])]


def test_a_batch_ends_after_its_maximum_time() -> None:
    cluster = rig()
    begun = cluster.now
    times = []
    for number in range(12):
        cluster.alive(f"x{number}")
        for _ in range(5):
            cluster.pass_time(0.1)
            times += [cluster.now - begun for _ in cluster.events()]
    assert times[0] == pytest.approx(LONGEST, abs=0.11)


def test_a_large_batch_is_published_in_events_of_limited_size() -> None:
    cluster = rig()
    meta = b"\xff\x81\xa4role\xda\x01\x90" + b"w" * 400
    names = [f"node-{number:05d}" for number in range(1500)]
    for name in names:
        cluster.alive(name, meta=meta)
    cluster.pass_time(LONGEST)
    events = [event for event in cluster.events() if isinstance(event, MembersChanged)]
    assert [member.name for event in events for member in event.members] == names
    assert len(events) > 1
    for event in events:
        assert sum(len(member.name) + len(meta) + ROW_OVERHEAD for member in event.members) <= EVENT_BYTES


# --- user events ------------------------------------------------------------------------------------------------------


def test_a_batch_with_too_many_members_is_published_early() -> None:
    rig = Rig(coalesce_period=50.0, quiescent_period=10.0)
    for number in range(MEMBERS_LIMIT):
        rig.alive(f"n{number}")
    assert rig.events()
    assert Count("serfmp.coalesce.early") in rig.effects


def test_the_latest_event_of_each_name_is_published() -> None:
    cluster = rig()
    for ltime, name, payload in ((5, "deploy", b"1"), (7, "deploy", b"3"), (6, "deploy", b"2"), (7, "other", b"x")):
        cluster.serf(UserEvent(ltime, name, payload, coalesce=True))
    assert payloads(cluster.events()) == []
    cluster.pass_time(QUIET)
    assert payloads(cluster.events()) == [("deploy", b"3"), ("other", b"x")]


def test_all_events_with_one_lamport_time_are_published() -> None:
    cluster = rig()
    for payload in (b"1", b"2"):
        cluster.serf(UserEvent(5, "deploy", payload, coalesce=True))
    cluster.pass_time(QUIET)
    assert payloads(cluster.events()) == [("deploy", b"1"), ("deploy", b"2")]


def test_an_event_without_coalescing_does_not_wait() -> None:
    cluster = rig()
    cluster.serf(UserEvent(5, "deploy", b"1", coalesce=True))
    cluster.serf(UserEvent(6, "deploy", b"2", coalesce=False))
    assert payloads(cluster.events()) == [("deploy", b"2")]


def test_events_with_and_without_a_payload_keep_their_order() -> None:
    cluster = rig()
    sent = [("on", b""), ("deploy", b"v2"), ("off", b""), ("on", b""), ("off", b"")]
    for ltime, (name, payload) in enumerate(sent, 5):
        cluster.serf(UserEvent(ltime, name, payload, coalesce=not payload))
    cluster.pass_time(QUIET)
    assert payloads(cluster.events()) == [("on", b""), ("deploy", b"v2"), ("on", b""), ("off", b"")]


def test_the_sender_gets_its_answer_and_the_cluster_the_event_at_once() -> None:
    cluster = rig()
    cluster.alive("x")
    cluster.take()
    cluster.core.request(("rpc", 1, 1), EventRequest("deploy", b"1", True), cluster.now)
    assert [answer.error for answer in cluster.answers()] == [""]
    cluster.pass_time(0.2)
    assert any("deploy" in repr(parts) for _, parts in cluster.sent())
    cluster.pass_time(QUIET)


def test_a_batch_with_too_many_names_is_published_early() -> None:
    cluster = rig()
    for number in range(USER_EVENTS_LIMIT + 1):
        cluster.serf(UserEvent(5 + number % 400, f"e{number}", b"", coalesce=True))
    assert len(payloads(cluster.events())) == USER_EVENTS_LIMIT + 1


def test_many_events_with_one_name_are_one_event() -> None:
    cluster = rig()
    for number in range(3 * USER_EVENTS_LIMIT):
        cluster.serf(UserEvent(5 + number, "deploy", b"%d" % number, coalesce=True))
    after = successor(cluster)
    after.pass_time(QUIET)
    assert payloads(cluster.events() + after.events()) == [("deploy", b"%d" % (3 * USER_EVENTS_LIMIT - 1))]


def test_waiting_events_are_published_when_the_node_has_left() -> None:
    cluster = Rig(coalesce_period=1000.0, quiescent_period=1000.0)
    cluster.serf(UserEvent(5, "deploy", b"1", coalesce=True))
    cluster.core.request(("rpc", 1, 1), LeaveRequest(), cluster.now)
    cluster.pass_time(10.0)
    events = cluster.events()
    assert member_events(events) == [("member-leave", [OWN])]
    assert payloads(events) == [("deploy", b"1")]


# --- killed detectors -------------------------------------------------------------------------------------------------


def test_waiting_events_survive_the_detector() -> None:
    cluster = rig()
    cluster.alive("x")
    cluster.serf(UserEvent(5, "deploy", b"0", coalesce=True))
    cluster.serf(UserEvent(6, "deploy", b"1", coalesce=True))
    after = successor(cluster)
    after.pass_time(LONGEST)
    events = after.events()
    assert member_events(events) == [("member-join", ["x"])]
    assert payloads(events) == [("deploy", b"1")]


def test_published_events_are_not_published_again_by_the_next_detector() -> None:
    cluster = rig()
    cluster.alive("x")
    cluster.serf(UserEvent(5, "deploy", b"1", coalesce=True))
    cluster.pass_time(QUIET)
    assert len(cluster.events()) == 2
    after = successor(cluster)
    after.pass_time(LONGEST)
    assert after.events() == []


@dataclass
class Picture:
    """The members as the events describe them."""

    members: dict[str, tuple[EventKind, dict[str, str]]] = field(default_factory=dict)
    last: int = 0

    def hear(self, event: Event) -> None:
        """Apply an event, which must change something."""
        assert event.sequence > self.last
        self.last = event.sequence
        if not isinstance(event, MembersChanged):
            return
        for member in event.members:
            known = self.members.get(member.name)
            if event.kind is EventKind.MEMBER_REAP:
                self.members.pop(member.name, None)
                continue
            if event.kind is EventKind.MEMBER_JOIN:
                assert known is None or known[0] in {EventKind.MEMBER_FAILED, EventKind.MEMBER_LEAVE}
            elif event.kind is EventKind.MEMBER_UPDATE:
                assert known is not None
                assert known[0] is EventKind.MEMBER_JOIN
            else:
                assert known is None or known[0] is not event.kind
            kind = EventKind.MEMBER_JOIN if event.kind is EventKind.MEMBER_UPDATE else event.kind
            self.members[member.name] = (kind, dict(member.tags))


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["alive", "tagged", "dead", "left", "intent", "back", "prune", "kill"]),
        st.sampled_from(["x", "y"]),
        st.sampled_from([0.0, 0.3, 1.1]),
    ),
    max_size=30,
)

STATUS = {
    MemberStatus.ALIVE: EventKind.MEMBER_JOIN,
    MemberStatus.LEAVING: EventKind.MEMBER_JOIN,
    MemberStatus.LEFT: EventKind.MEMBER_LEAVE,
    MemberStatus.FAILED: EventKind.MEMBER_FAILED,
}


def happens(cluster: Rig, step: str, name: str, number: int) -> None:
    """Send a message about a node to the core."""
    match step:
        case "alive":
            cluster.alive(name, number)
        case "tagged":
            cluster.alive(name, number, meta=b"\xff\x81\xa4role\xa2" + b"%02d" % (number % 100))
        case "dead":
            cluster.dead(name, number)
        case "left":
            cluster.dead(name, number, sender=name)
        case "intent":
            cluster.serf(LeaveIntent(100 + number, name))
        case "back":
            cluster.serf(JoinIntent(100 + number, name))
        case "prune":
            cluster.serf(LeaveIntent(100 + number, name, prune=True))


@settings(max_examples=examples(100), deadline=None)
@given(steps=STEPS)
def test_the_events_describe_the_member_table(steps: list[tuple[str, str, float]]) -> None:
    cluster = rig()
    picture = Picture({OWN: (EventKind.MEMBER_JOIN, {})}, cluster.core._serf.outbox.sequence)
    number = 1
    for step, name, seconds in steps:
        number += 1
        if step == "kill":
            for event in cluster.events():
                picture.hear(event)
            cluster = successor(cluster)
        else:
            happens(cluster, step, name, number)
        cluster.pass_time(seconds)
        for event in cluster.events():
            picture.hear(event)
    # Nodes that answer no probe keep failing. When no event waits, the events describe the table.
    for _ in range(30):
        cluster.pass_time(LONGEST)
        for event in cluster.events():
            picture.hear(event)
        if not cluster.core._serf.coalescing.members:
            break
    else:
        pytest.fail("something always waits")
    # A member that failed twice in a batch causes no event if only its tags differ.
    kinds = {member.name: STATUS[member.status] for member in cluster.core.members()}
    assert {name: kind for name, (kind, _) in picture.members.items()} == kinds
    for member in cluster.core.members():
        if kinds[member.name] is EventKind.MEMBER_JOIN:
            assert picture.members[member.name][1] == dict(member.tags)


@settings(deadline=None)
@given(received=st.lists(st.tuples(st.sampled_from("ab"), st.integers(1, 5)), unique=True, max_size=10))
def test_the_latest_events_of_each_name_are_published(received: list[tuple[str, int]]) -> None:
    cluster = rig()
    for name, ltime in received:
        for payload in (b"1", b"2"):
            cluster.serf(UserEvent(ltime, name, payload, coalesce=True))
    cluster.pass_time(QUIET)
    latest = {name: max(ltime for one, ltime in received if one == name) for name in dict(received)}
    expected = [(name, payload) for name in sorted(latest, key=latest.get) for payload in (b"1", b"2")]
    assert payloads(cluster.events()) == expected
    counts = [effect for effect in cluster.effects if isinstance(effect, Count)]
    superseded = sum(count.amount for count in counts if count.name == "serfmp.coalesce.superseded")
    assert superseded == 2 * len(received) - len(expected)


def test_a_later_change_moves_the_timer_instead_of_waking_the_detector_twice() -> None:
    made = rig()
    made.alive("x")
    first = made.core._serf.coalescing._members_window._timer
    made.pass_time(0.9 * QUIET)
    made.alive("y")
    assert first.callback is None
    made.pass_time(0.99 * QUIET)
    assert not made.events()
    made.pass_time(0.02 * QUIET)
    assert member_events(made.events()) == [("member-join", ["x", "y"])]


# --- the log ----------------------------------------------------------------------------------------------------------


def log_of_bursts(core: Rig, names: list[str], burst: bytes, *, coalesce: bool = True) -> list[str]:
    """Receive an event of each name for each byte of `burst`. Return the first sentence of each resulting line."""
    for name in names:
        for payload in burst:
            core.serf(UserEvent(core.core._serf.events.clock.time, name, bytes([payload]), coalesce))
    core.pass_time(LONGEST)
    lines = [effect.text for effect in core.take() if isinstance(effect, Log)]
    return [line.partition(".")[0] for line in lines if "-coalesce=false" in line]


def test_only_discarded_payloads_are_logged() -> None:
    core = rig()
    assert log_of_bursts(core, ["purge"], b"aaa") == []
    assert log_of_bursts(core, ["purge"], b"abc", coalesce=False) == []
    assert log_of_bursts(core, ["purge"], b"cabac") == [
        "Coalescing kept the latest 'purge' event and discarded 2 other payloads"
    ]


def test_each_name_is_logged_once_an_hour_however_many_names_there_are() -> None:
    core, names = rig(), [f"purge-{number}" for number in range(2000)]
    assert len(log_of_bursts(core, names, b"ab")) == LOGGED_NAMES_LIMIT
    core.pass_time(3500)
    assert log_of_bursts(core, names[:2], b"ab") == []
    core.pass_time(100)
    assert len(log_of_bursts(core, [names[0], names[-1]], b"ab")) == 2
    assert log_of_bursts(core, [names[0]], b"ab") == []
