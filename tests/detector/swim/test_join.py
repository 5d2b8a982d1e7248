"""Joining: several addresses, errors in the users' form."""

from __future__ import annotations

import pytest

from serfmp.detector.effects import Answer, OpenStream, Resolve
from serfmp.detector.swim.join import combine_errors
from serfmp.model.requests import JoinRequest
from serfmp.wire.push_pull import PushPullReader, encode_push_pull
from serfmp.wire.serf_state import PushPullState, encode_push_pull_state
from serfmp.wire.stream import decode_stream_message
from tests.detector.rig import Rig

STATE = encode_push_pull_state(PushPullState(ltime=1, event_ltime=1, query_ltime=1))
EMPTY = encode_push_pull(True, [], STATE)
REFUSED = "dial tcp 127.0.0.1:21999: connect: connection refused"


def test_errors_are_combined_in_the_form_of_serf() -> None:
    assert combine_errors([]) == ""
    assert combine_errors(["a"]) == "1 error occurred:\n\t* a\n\n"
    assert combine_errors(["a", "b"]) == "2 errors occurred:\n\t* a\n\t* b\n\n"


def join(rig: Rig, number: int, *addresses: str) -> None:
    rig.core.request(("rpc", 1, number), JoinRequest(addresses, replay=True), rig.now)


def streams(rig: Rig) -> list[OpenStream]:
    return [effect for effect in rig.take() if isinstance(effect, OpenStream)]


def reply(rig: Rig, stream: OpenStream, message: bytes | None, error: str = "") -> None:
    rig.core.stream_replied(stream.token, message, error, now=rig.now)
    while rig.core.work(rig.now, 100):
        pass


def answers(rig: Rig) -> list[Answer]:
    rig.take()
    return [effect for effect in rig.effects if isinstance(effect, Answer)]


def test_a_join_succeeds_if_one_address_answers() -> None:
    rig = Rig()
    join(rig, 1, "127.0.0.1:21999", "127.0.0.2")
    (first,) = streams(rig)
    assert first.destination == ("127.0.0.1", 21999)
    decoded = decode_stream_message(first.request)
    assert isinstance(decoded, PushPullReader)
    assert decoded.join
    reply(rig, first, None, REFUSED)
    (second,) = streams(rig)
    assert second.destination == ("127.0.0.2", 7946)
    reply(rig, second, EMPTY)
    assert answers(rig) == [Answer(("rpc", 1, 1), 1, "")]
    assert rig.core.stats()["member_time"] == "2"


def test_a_failed_join_lists_all_reasons_and_broadcasts_nothing() -> None:
    rig = Rig()
    join(rig, 1, "127.0.0.1:21999", "127.0.0.1:notaport")
    (first,) = streams(rig)
    reply(rig, first, None, REFUSED)
    error = (
        "2 errors occurred:\n"
        f"\t* Failed to join 127.0.0.1: {REFUSED}\n"
        '\t* Failed to resolve 127.0.0.1:notaport: strconv.ParseUint: parsing "notaport": invalid syntax\n\n'
    )
    assert answers(rig) == [Answer(("rpc", 1, 1), 0, error)]
    assert rig.core.stats()["member_time"] == "1"


def test_joins_run_one_after_another() -> None:
    rig = Rig()
    join(rig, 1, "127.0.0.1:21999")
    join(rig, 2, "127.0.0.2")
    (first,) = streams(rig)
    reply(rig, first, None, REFUSED)
    (second,) = streams(rig)
    reply(rig, second, EMPTY)
    assert [(answer.request[2], answer.value) for answer in answers(rig)] == [(1, 0), (2, 1)]


def test_every_address_of_a_name_is_contacted() -> None:
    rig = Rig()
    join(rig, 1, "host.example:5")
    (asked,) = [effect for effect in rig.take() if isinstance(effect, Resolve)]
    assert (asked.host, asked.port) == ("host.example", 5)
    rig.core.resolved(asked.token, ("127.0.0.4", "::1"), "", rig.now)
    (first,) = streams(rig)
    reply(rig, first, EMPTY)
    (second,) = streams(rig)
    reply(rig, second, EMPTY)
    assert [first.destination, second.destination] == [("127.0.0.4", 5), ("::1", 5)]
    assert answers(rig) == [Answer(("rpc", 1, 1), 2, "")]


def test_a_name_that_cannot_be_resolved_is_an_error() -> None:
    rig = Rig()
    join(rig, 1, "nowhere")
    (asked,) = [effect for effect in rig.take() if isinstance(effect, Resolve)]
    rig.core.resolved(asked.token, (), "lookup nowhere: no such host", rig.now)
    rig.core.resolved(asked.token, ("127.0.0.1",), "", rig.now)
    (answer,) = answers(rig)
    assert answer.error == "1 error occurred:\n\t* Failed to resolve nowhere: lookup nowhere: no such host\n\n"


def test_a_join_continues_with_a_new_gossip_process() -> None:
    rig = Rig()
    join(rig, 1, "127.0.0.2")
    (first,) = streams(rig)
    rig.core.gossip_disconnected(rig.now)
    rig.core.gossip_connected(rig.now, restarted=True)
    (again,) = streams(rig)
    reply(rig, first, EMPTY)
    assert answers(rig) == []
    reply(rig, again, EMPTY)
    assert answers(rig) == [Answer(("rpc", 1, 1), 1, "")]
    join(rig, 2, "name")
    (asked,) = [effect for effect in rig.take() if isinstance(effect, Resolve)]
    rig.core.gossip_disconnected(rig.now)
    rig.core.gossip_connected(rig.now, restarted=True)
    (asked_again,) = [effect for effect in rig.take() if isinstance(effect, Resolve)]
    assert asked_again.token != asked.token
    assert asked_again.host == "name"


def test_any_number_of_joins_can_end_at_once() -> None:
    rig = Rig()
    rig.core.request(("rpc", 1, 0), JoinRequest(("127.0.0.9",), replay=True), rig.now)
    for number in range(1, 2001):
        rig.core.request(("rpc", 1, number), JoinRequest(("/invalid",), replay=True), rig.now)
    (stream,) = [effect for effect in rig.take() if isinstance(effect, OpenStream)]
    rig.core.stream_replied(stream.token, None, REFUSED, rig.now)
    assert len([effect for effect in rig.take() if isinstance(effect, Answer)]) == 2001


@pytest.mark.parametrize(
    ("address", "answers_at", "dialed"),
    [
        ("127.0.0.5", 7000, [7000]),
        ("127.0.0.5", 12345, [7000, 12345]),
        ("127.0.0.5", None, [7000, 12345]),
        ("127.0.0.5:7000", 12345, [7000]),
    ],
)
def test_an_address_without_a_port_gets_the_bound_port_then_the_advertised_one(address, answers_at, dialed) -> None:
    rig = Rig(port=12345, bind_port=7000)
    join(rig, 1, address)
    for port in dialed:
        (stream,) = streams(rig)
        assert stream.destination == ("127.0.0.5", port)
        if port == answers_at:
            reply(rig, stream, EMPTY)
        else:
            reply(rig, stream, None, f"port {port} is closed")
    assert streams(rig) == []
    (answer,) = answers(rig)
    failure = combine_errors(["Failed to join 127.0.0.5: port 7000 is closed"])
    assert answer.error == ("" if answers_at in dialed else failure)


def test_the_search_looks_for_a_seed_at_the_bound_port() -> None:
    rig = Rig(port=12345, bind_port=7000, seeds=("127.0.0.5",))
    rig.pass_time(2)
    assert {stream.destination for stream in streams(rig)} == {("127.0.0.5", 7000)}
