"""The probe loop and its answers."""

from __future__ import annotations

import gc
import random
from typing import Any

import pytest

from serfmp.detector.core import Core
from serfmp.detector.effects import OpenStream, SendPacket
from serfmp.detector.swim.node_table import NodeState
from serfmp.model.core_config import CoreConfig
from serfmp.wire.coordinate import decode_ack_payload
from serfmp.wire.messages import Ack, IndirectPing, Nack, Ping, Suspect, decode_packet_message, encode
from tests.detector.rig import OWN, OWN_ADDRESS, PORT, STRANGER, Rig, address_of


def rig_with(*names: str) -> Rig:
    rig = Rig()
    for name in names:
        rig.alive(name)
    rig.take()
    rig.forget_queue()
    return rig


def until_ping(rig: Rig) -> tuple[SendPacket, Ping]:
    """Let time pass until the next probe."""
    for _ in range(5000):
        rig.pass_time(0.001)
        for effect in rig.take():
            if isinstance(effect, SendPacket) and effect.token:
                ping = decode_packet_message(effect.parts[0])
                assert isinstance(ping, Ping)
                return effect, ping
    pytest.fail("no probe")


def sent_of(rig: Rig, kind: type) -> list[Any]:
    return [message for _, messages in rig.sent() for message in messages if isinstance(message, kind)]


def test_a_probe_names_its_target_and_its_source() -> None:
    rig = rig_with("x")
    packet, ping = until_ping(rig)
    assert packet.destination == rig.node("x").endpoint
    assert (ping.node, ping.source_address, ping.source_port, ping.source_node) == ("x", OWN_ADDRESS, PORT, OWN)


def test_after_an_ack_no_helper_is_asked() -> None:
    rig = rig_with("x", "y")
    _, ping = until_ping(rig)
    rig.receive(Ack(ping.sequence))
    rig.pass_time(0.6)
    assert sent_of(rig, IndirectPing) == []


def test_a_node_counts_as_answered_from_its_first_ack_until_its_address_changes() -> None:
    rig = rig_with("x")
    _, ping = until_ping(rig)
    assert not rig.node("x").answered
    rig.receive(Ack(ping.sequence))
    assert rig.node("x").answered
    rig.node("x").move(address_of("y"), PORT)
    assert not rig.node("x").answered


def test_the_ping_to_a_suspect_carries_only_the_suspicion() -> None:
    rig = rig_with("x")
    rig.suspect("x")
    rig.alive("y")
    rig.take()
    for _ in range(3):
        packet, ping = until_ping(rig)
        rig.receive(Ack(ping.sequence))
        if ping.node == "x":
            assert [decode_packet_message(part) for part in packet.parts] == [ping, Suspect(1, "x", OWN)]
            assert packet.checksum
            return
    pytest.fail("x was not probed")


def test_without_an_ack_helpers_and_tcp_are_tried() -> None:
    rig = rig_with("x", "a", "b", "c", "d")
    _, ping = until_ping(rig)
    rig.pass_time(0.49)
    assert sent_of(rig, IndirectPing) == []
    rig.pass_time(0.02)
    requests = sent_of(rig, IndirectPing)
    assert len(requests) == 3
    assert {request.sequence for request in requests} == {ping.sequence}
    assert all(request.node == ping.node and request.nack for request in requests)
    assert {request.target for request in requests} == {address_of(ping.node)}
    streams = [effect for effect in rig.effects if isinstance(effect, OpenStream)]
    assert [stream.destination for stream in streams] == [rig.node(ping.node).endpoint]
    assert streams[0].timeout > 3, "TCP can repeat a lost first packet twice"


def test_a_late_ack_prevents_the_suspicion() -> None:
    rig = rig_with("x", "y")
    _, ping = until_ping(rig)
    rig.pass_time(0.8)
    rig.receive(Ack(ping.sequence))
    assert ping.sequence not in rig.core._context.pings
    rig.pass_time(0.25)
    assert rig.node(ping.node).state is NodeState.ALIVE
    assert rig.score == 0


def test_a_silent_target_is_suspected_at_the_end_of_the_round() -> None:
    rig = rig_with("x")
    until_ping(rig)
    rig.pass_time(0.98)
    assert rig.node("x").state is NodeState.ALIVE
    rig.pass_time(0.04)
    assert rig.node("x").state is NodeState.SUSPECT
    assert rig.score == 1


@pytest.mark.parametrize(("nacks", "score"), [(0, 3), (2, 1), (3, 0), (5, 0)])
def test_missing_nacks_raise_the_health_score(nacks: int, score: int) -> None:
    rig = rig_with("x", "a", "b", "c")
    _, ping = until_ping(rig)
    rig.pass_time(0.6)
    for _ in range(nacks):
        rig.receive(Nack(ping.sequence))
    rig.pass_time(0.41)
    assert rig.node(ping.node).state is NodeState.SUSPECT
    assert rig.score == score


def test_an_ack_by_tcp_prevents_the_suspicion() -> None:
    rig = rig_with("x")
    _, ping = until_ping(rig)
    rig.pass_time(0.51)
    (stream,) = [effect for effect in rig.take() if isinstance(effect, OpenStream)]
    rig.core.stream_replied(stream.token, encode(Ack(ping.sequence)), "", now=rig.now)
    rig.pass_time(0.5)
    assert rig.node("x").state is NodeState.ALIVE
    assert rig.score == 0


def test_an_ack_with_another_number_by_tcp_does_not_prevent_the_suspicion() -> None:
    rig = rig_with("x")
    _, ping = until_ping(rig)
    rig.pass_time(0.51)
    (stream,) = [effect for effect in rig.take() if isinstance(effect, OpenStream)]
    rig.core.stream_replied(stream.token, encode(Ack(ping.sequence ^ 1)), "", now=rig.now)
    rig.pass_time(0.5)
    assert rig.node("x").state is NodeState.SUSPECT


def test_a_local_send_error_ends_the_round_without_a_suspicion() -> None:
    rig = rig_with("x")
    packet, _ = until_ping(rig)
    rig.core.send_failed(packet.token, remote=False, error="no buffer space", now=rig.now)
    rig.pass_time(0.9)
    assert rig.node("x").state is NodeState.ALIVE
    assert sent_of(rig, IndirectPing) == []


def test_a_send_error_caused_by_the_target_asks_helpers_at_once() -> None:
    rig = rig_with("x", "a")
    packet, _ = until_ping(rig)
    rig.core.send_failed(packet.token, remote=True, error="connection refused", now=rig.now)
    assert len(sent_of(rig, IndirectPing)) == 1


def test_a_probe_accuses_only_after_the_fence() -> None:
    rig = rig_with("x")
    until_ping(rig)
    rig.core.advance(rig.now + 30, input_handled_until=rig.now)
    assert rig.core.is_failure_timer_due(rig.now + 30)
    assert rig.node("x").state is NodeState.ALIVE


def test_sequence_numbers_and_tokens_of_two_generations_differ() -> None:
    first = Core(CoreConfig(OWN, OWN_ADDRESS, PORT), random.Random(1), 0.0, generation=1)
    second = Core(CoreConfig(OWN, OWN_ADDRESS, PORT), random.Random(2), 0.0, generation=2)
    assert first._context.next_sequence() != second._context.next_sequence()
    assert first._context.next_token() >> 40 == 1
    assert second._context.next_token() >> 40 == 2


# --- answers ----------------------------------------------------------------------------------------------------------


def test_acks_carry_coordinates() -> None:
    rig = Rig(coordinates=True)
    rig.alive("x")
    rig.receive(Ping(9, OWN), ("127.0.0.2", 5))
    [answer] = [message for _, messages in rig.sent() for message in messages if isinstance(message, Ack)]
    assert decode_ack_payload(answer.payload).error == 1.5
    positions = rig.core._serf.coordinates
    assert positions.get("x") is None
    positions.ping_completed("x", 0.010, answer.payload)
    learned = positions.get("x")
    own = positions.get(OWN)
    assert learned is not None
    assert own is not None
    assert learned.error == 1.5
    assert own.error < 1.5
    assert decode_ack_payload(positions.payload) == own
    positions.ping_completed("x", 0.010, b"\x01junk")
    assert decode_ack_payload(positions.payload) == own
    assert positions.get("stranger") is None


@pytest.mark.long
def test_finished_probes_need_no_garbage_collection() -> None:
    rig = rig_with("x")
    rig.answer_pings("x")
    gc.collect()
    gc.disable()
    try:
        for _ in range(20):
            packet, ping = until_ping(rig)
            rig.receive(Ack(ping.sequence), packet.destination)
            rig.receive(IndirectPing(42, bytes((127, 0, 0, 5)), PORT, "t", nack=True), ("127.0.0.6", 77))
        rig.pass_time(1)
        assert gc.collect() < 20
    finally:
        gc.enable()


def test_a_member_whose_port_is_unreachable_is_probed_at_once() -> None:
    rig = Rig()
    rig.alive("x")
    rig.pass_time(0.001)
    rig.sent()
    rig.core.port_unreachable(rig.node("x").endpoint, rig.now)
    assert any(isinstance(message, Ping) for _, messages in rig.sent() for message in messages)


def test_a_port_of_no_member_starts_no_probe() -> None:
    rig = Rig()
    rig.alive("x")
    rig.pass_time(0.001)
    rig.sent()
    rig.core.port_unreachable(STRANGER, rig.now)
    assert not any(isinstance(message, Ping) for _, messages in rig.sent() for message in messages)
