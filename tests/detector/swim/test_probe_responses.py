"""Answers to pings, and probes on behalf of other members."""

from serfmp.detector.effects import AnswerStream, CloseStream
from serfmp.wire.address import to_text
from serfmp.wire.messages import Ack, Alive, IndirectPing, Nack, Ping, encode
from tests.detector.rig import OWN, OWN_ADDRESS, PORT, VERSIONS, address_of
from tests.detector.swim.test_probe import rig_with, sent_of


def test_a_ping_is_answered_to_the_source_that_it_names() -> None:
    rig = rig_with()
    rig.receive(Ping(9, OWN, bytes((127, 0, 0, 77)), 1234, "asker"), ("127.0.0.2", 5))
    rig.receive(Ping(10, ""), ("127.0.0.2", 5))
    assert rig.sent() == [(("127.0.0.77", 1234), [Ack(9)]), (("127.0.0.2", 5), [Ack(10)])]


def test_a_ping_for_another_name_is_not_answered() -> None:
    rig = rig_with()
    rig.receive(Ping(9, "another"))
    assert rig.sent() == []


def test_an_ack_carries_the_refutation_of_the_same_turn() -> None:
    rig = rig_with("x", "y")
    rig.receive(Ping(9, OWN), ("127.0.0.2", 5))
    rig.suspect(OWN, 1)
    acks = [messages for _, messages in rig.sent() if messages[0] == Ack(9)]
    assert len(acks) == 1
    assert acks[0][1] == Alive(2, OWN, OWN_ADDRESS, PORT, rig.node(OWN).meta, VERSIONS)
    assert acks[0].count(acks[0][1]) == 1


def test_a_ping_on_a_stream_is_answered_there() -> None:
    rig = rig_with()
    rig.core.receive_stream(1, encode(Ping(5, OWN)), ("127.0.0.2", 5), rig.now)
    rig.core.receive_stream(2, encode(Ping(5, "another")), ("127.0.0.2", 5), rig.now)
    rig.core.receive_stream(3, b"\x99garbage", ("127.0.0.2", 5), rig.now)
    answers = [effect for effect in rig.take() if isinstance(effect, AnswerStream | CloseStream)]
    assert answers == [AnswerStream(1, encode(Ack(5))), CloseStream(2), CloseStream(3)]


def test_a_helper_relays_the_ack_without_payload() -> None:
    rig = rig_with()
    target, asker = bytes((127, 0, 0, 5)), bytes((127, 0, 0, 6))
    rig.receive(IndirectPing(42, target, PORT, "t", nack=True, source_address=asker, source_port=77))
    ((destination, (ping,)),) = rig.sent()
    assert destination == ("127.0.0.5", PORT)
    assert isinstance(ping, Ping)
    assert ping.sequence != 42
    rig.receive(Ack(ping.sequence, b"coordinate"))
    assert rig.sent() == [(("127.0.0.6", 77), [Ack(42)])]
    rig.pass_time(0.45)
    assert rig.sent() == []


def test_a_helper_sends_a_nack_in_time_and_relays_a_late_ack() -> None:
    rig = rig_with()
    rig.receive(IndirectPing(42, bytes((127, 0, 0, 5)), PORT, "t", nack=True), ("127.0.0.6", 77))
    ((_, (ping,)),) = rig.sent()
    assert isinstance(ping, Ping)
    rig.pass_time(0.39)
    assert rig.sent() == []
    rig.pass_time(0.02)
    assert rig.sent() == [(("127.0.0.6", 77), [Nack(42)])]
    rig.receive(Ack(ping.sequence))
    assert rig.sent() == [(("127.0.0.6", 77), [Ack(42)])]


def test_a_helper_sends_no_nack_if_the_ack_may_be_lost() -> None:
    rig = rig_with()
    rig.receive(IndirectPing(42, bytes((127, 0, 0, 5)), PORT, "t", nack=True), ("127.0.0.6", 77))
    rig.core.gossip_disconnected(rig.now)
    rig.core.gossip_connected(rig.now, restarted=True)
    rig.sent()
    rig.pass_time(1)
    assert sent_of(rig, Nack) == []


def test_probes_for_others_end_after_the_round_of_the_requester() -> None:
    rig = rig_with()
    for number in range(50):
        rig.receive(IndirectPing(number, bytes((127, 0, 0, 5)), PORT, "t", nack=False), ("127.0.0.6", 77))
    rig.pass_time(1)
    assert not rig.core._context.pings
    assert not rig.core._swim.responder._relays


def test_only_members_get_gossip_with_the_answer_to_a_request_that_names_their_address() -> None:
    rig = rig_with("x")
    rig.alive("y", meta=b"\xff\x81\xa1a\xda\x01\x00" + b"b" * 256)
    rig.take()
    victim = bytes((127, 9, 9, 9))
    for name, address, gossips in (("x", victim, False), ("unknown", victim, False), ("x", address_of("x"), True)):
        requests = (
            Ping(1, OWN, address, PORT, name),
            IndirectPing(2, address, PORT, name, nack=False, source_address=victim, source_port=1),
        )
        for request in requests:
            rig.receive(request)
            [(destination, messages)] = rig.sent()
            assert destination == (to_text(address), PORT)
            assert (len(messages) > 1) is gossips
