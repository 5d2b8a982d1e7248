"""A member that can be reached is not declared dead: reminders, the final check, isolation."""

from __future__ import annotations

from collections import Counter

import pytest

from serfmp.detector.effects import Log, OpenStream, SendPacket
from serfmp.detector.swim.local_node import UNHEARD_PERIODS
from serfmp.detector.swim.node_table import NodeState
from serfmp.wire.errors import StreamFault
from serfmp.wire.messages import Ack, Ping, Suspect, decode_packet_message, encode
from tests.detector.rig import OWN, STRANGER, Rig

TIMEOUT = 3.5
"""Seconds until the final check in a cluster of three nodes. It ends with the suspicion, after 4 s."""


def rig_with_suspect(seconds: float) -> Rig:
    """Return a core that has suspected x for some seconds. The prober does not disturb."""
    rig = Rig()
    rig.alive("x")
    rig.alive("y")
    rig.suspect("x", sender=OWN)
    for _ in range(round(seconds * 100)):
        rig.core._swim.prober.cancel()
        rig.pass_time(0.01)
    rig.forget_queue()
    return rig


def take_check(rig: Rig) -> tuple[OpenStream, int]:
    """Return the stream of the final check that has just begun, and the sequence number of its pings."""
    stream = [effect for effect in rig.take() if isinstance(effect, OpenStream)][-1]
    ping = decode_packet_message(stream.request)
    assert isinstance(ping, Ping)
    return stream, ping.sequence


def test_a_suspect_is_declared_dead_after_a_silent_final_check() -> None:
    rig = rig_with_suspect(TIMEOUT + 0.1)
    assert rig.node("x").state is NodeState.SUSPECT
    rig.pass_time(0.5)
    assert rig.node("x").state is NodeState.DEAD


@pytest.mark.parametrize("way", ["UDP", "TCP"])
def test_a_suspect_that_answers_the_final_check_is_not_declared_dead(way: str) -> None:
    rig = rig_with_suspect(TIMEOUT + 0.1)
    stream, sequence = take_check(rig)
    if way == "UDP":
        rig.receive(Ack(sequence))
    else:
        rig.core.stream_replied(stream.token, encode(Ack(sequence)), "", now=rig.now)
    rig.pass_time(1)
    assert rig.node("x").state is NodeState.SUSPECT
    rig.alive("x", incarnation=2)
    assert rig.node("x").state is NodeState.ALIVE


def test_the_final_check_opens_another_connection_before_the_first_one_fails() -> None:
    rig = rig_with_suspect(TIMEOUT + 0.1)
    first, sequence = take_check(rig)
    rig.pass_time(0.17)
    second, _ = take_check(rig)
    assert second.token != first.token
    rig.core.stream_replied(second.token, encode(Ack(sequence)), "", now=rig.now)
    rig.pass_time(0.5)
    assert rig.node("x").state is NodeState.SUSPECT
    assert first.token not in rig.core._context.streams


def test_a_refused_connection_alone_does_not_shorten_the_final_check() -> None:
    rig = rig_with_suspect(TIMEOUT + 0.01)
    stream, _ = take_check(rig)
    error = "dial tcp 127.0.0.1:7946: connect: connection refused"
    rig.core.stream_replied(stream.token, None, error, rig.now, StreamFault.REFUSED)
    rig.pass_time(0.4)
    assert rig.node("x").state is NodeState.SUSPECT


def test_a_refutation_during_the_final_check_leaves_nothing_behind() -> None:
    rig = rig_with_suspect(TIMEOUT + 0.1)
    _, sequence = take_check(rig)
    assert sequence in rig.core._context.pings
    rig.alive("x", incarnation=2)
    assert sequence not in rig.core._context.pings
    rig.pass_time(0.6)
    assert rig.node("x").state is NodeState.ALIVE


def test_a_suspect_gets_the_accusation_once_in_each_period() -> None:
    rig = rig_with_suspect(0)
    target = rig.node("x").endpoint
    for _ in range(3):
        rig.take()
        rig.pass_time(1.01)
        sent = [effect for effect in rig.take() if isinstance(effect, SendPacket) and effect.destination == target]
        assert any(effect.parts == (encode(Suspect(1, "x", OWN)),) for effect in sent)


NAMES = [f"n{number}" for number in range(8)]


def isolated() -> Rig:
    rig = Rig()
    for name in NAMES:
        rig.alive(name)
    rig.pass_time(10)
    assert rig.core._swim.awareness.isolation.active
    rig.take()
    return rig


@pytest.mark.parametrize("call", ["accusation", "ping by TCP"])
def test_an_isolated_node_that_hears_a_member_holds_back_its_verdicts(call: str) -> None:
    rig = isolated()
    if call == "accusation":
        rig.suspect(OWN, sender="n0")
    else:
        rig.core.receive_stream(1, encode(Ping(1, OWN)), STRANGER, rig.now)
    rig.pass_time(UNHEARD_PERIODS - 1)
    assert not any(rig.node(name).gone for name in NAMES)
    rig.pass_time(3)
    assert any(rig.node(name).gone for name in NAMES)


def next_stream(rig: Rig) -> tuple[OpenStream, int]:
    """Wait for the next ping by TCP. Return its stream and its sequence number."""
    rig.take()
    for _ in range(300):
        rig.pass_time(0.01)
        for effect in rig.take():
            if isinstance(effect, OpenStream):
                ping = decode_packet_message(effect.request)
                assert isinstance(ping, Ping)
                return effect, ping.sequence
    pytest.fail("no stream was opened")


@pytest.mark.parametrize(("has_udp_again", "pings", "seconds"), [(False, 8, 7.5), (True, 3, 4.0)])
def test_the_final_check_is_longer_while_only_tcp_reaches_a_member(has_udp_again, pings, seconds) -> None:
    rig = Rig()
    rig.alive("x")
    stream, sequence = next_stream(rig)
    rig.core.stream_replied(stream.token, encode(Ack(sequence)), "", now=rig.now)
    rig.pass_time(0.51)
    if has_udp_again:
        rig.receive(Ack(next_stream(rig)[1]))
    rig.suspect("x", sender=OWN)
    suspected_at = rig.now
    rig.take()
    while rig.node("x").state is NodeState.SUSPECT and rig.now < suspected_at + 20:
        rig.core._swim.prober.cancel()
        rig.pass_time(0.01)
    assert rig.now - suspected_at == pytest.approx(seconds, abs=0.03)
    # Only the final check repeats a ping.
    repeats = Counter(effect.request for effect in rig.take() if isinstance(effect, OpenStream))
    assert max(repeats.values()) == pings


def test_an_answer_by_tcp_after_a_failed_probe_starts_an_exchange_of_state() -> None:
    rig = Rig()
    rig.alive("x")
    stream, sequence = next_stream(rig)
    rig.pass_time(1)
    assert rig.node("x").state is NodeState.SUSPECT
    rig.take()
    rig.core.stream_replied(stream.token, encode(Ack(sequence)), "", now=rig.now)
    assert any(isinstance(effect, Log) and "Initiating push/pull sync with: x" in effect.text for effect in rig.take())
