from __future__ import annotations

import pytest

from serfmp.wire.errors import WireError
from serfmp.wire.messages import User, encode
from serfmp.wire.msgpack_raw import LTIME_MAX
from serfmp.wire.serf_messages import (
    ConflictResponse,
    JoinIntent,
    KeyRequest,
    LeaveIntent,
    NodeFilter,
    QueryMessage,
    Relay,
    TagFilter,
    UserEvent,
    decode_filter,
    decode_serf,
    encode_filter,
    encode_serf,
    in_lamport_order,
)


def test_events_and_intents_of_a_packet_are_sorted_by_lamport_time() -> None:
    times = (1, 127, 128, 2**16, 2**32, LTIME_MAX)
    for create in (
        lambda time: UserEvent(time, "e", b"p", coalesce=True),
        lambda time: JoinIntent(time, "n"),
        lambda time: LeaveIntent(time, "n"),
    ):
        messages = [encode(User(encode_serf(create(time)))) for time in times]
        assert in_lamport_order(messages[::-1]) == messages


@pytest.mark.parametrize("kind", [2, 10, 99, 255])
def test_unknown_types_are_rejected(kind: int) -> None:
    with pytest.raises(WireError, match=f"unknown type {kind}"):
        decode_serf(bytes((kind,)) + b"\x80")


def test_empty_messages_are_rejected() -> None:
    with pytest.raises(WireError):
        decode_serf(b"")


def test_only_the_highest_lamport_time_is_rejected() -> None:
    assert decode_serf(encode_serf(JoinIntent(LTIME_MAX, "a"))) == JoinIntent(LTIME_MAX, "a")
    with pytest.raises(WireError):
        decode_serf(encode_serf(JoinIntent(LTIME_MAX + 1, "a")))


def test_a_leave_intent_without_prune_does_not_prune() -> None:
    assert decode_serf(b"\x00\x82\xa5LTime\x05\xa4Node\xa1a") == LeaveIntent(5, "a", prune=False)


def test_empty_payloads_are_nil_but_empty_keys_are_not() -> None:
    assert encode_serf(UserEvent(1, "e", b"", coalesce=True)).endswith(b"\xa7Payload\xc0")
    assert encode_serf(KeyRequest()) == b"\x07\x81\xa3Key\xa0"


def test_no_filters_are_nil() -> None:
    assert b"\xa7Filters\xc0" in encode_serf(QueryMessage(1, 2, bytes(4), 7946, "a", (), 0, 0, 10**9, "q", b""))


def test_the_response_about_an_unknown_member_is_nil() -> None:
    assert encode_serf(ConflictResponse()) == b"\x06\xc0"
    assert decode_serf(b"\x06\xc0") == ConflictResponse()


@pytest.mark.parametrize("inner", [b"", b"\x04\x80", b"\x09\x80", b"\x03\x80"])
def test_a_relay_without_a_response_is_rejected(inner: bytes) -> None:
    with pytest.raises(WireError, match="no query response"):
        decode_serf(encode_serf(Relay(bytes(4), 7946, "a", inner)))


@pytest.mark.parametrize("address", [b"", b"abc", bytes(5)])
def test_a_relay_without_an_address_is_rejected(address: bytes) -> None:
    with pytest.raises(WireError):
        decode_serf(encode_serf(Relay(address, 7946, "a", b"\x05\x80")))


@pytest.mark.parametrize("length", [0, 3, 5, 17])
def test_a_query_without_an_address_is_rejected(length: int) -> None:
    asked = QueryMessage(1, 2, bytes(length), 7946, "a", (), 1, 0, 10**9, "q", b"")
    with pytest.raises(WireError, match=f"an address has {length} bytes"):
        decode_serf(encode_serf(asked))


def test_filters_are_encoded_as_by_serf() -> None:
    assert encode_filter(NodeFilter(("a", "b"))) == b"\x00\x92\xa1a\xa1b"
    assert encode_filter(TagFilter("role", "^web")) == b"\x01\x82\xa4Expr\xa4^web\xa3Tag\xa4role"


def test_a_filter_without_names_is_valid() -> None:
    assert decode_filter(b"\x00\x90") == decode_filter(b"\x00\xc0") == NodeFilter(())


@pytest.mark.parametrize(
    "data", [b"", b"\x00", b"\x01", b"\x02\x80", b"\x00\x05", b"\x00\x91\x05", b"\x01\x81\xa3Tag\x05"]
)
def test_invalid_filters_are_rejected(data: bytes) -> None:
    with pytest.raises(WireError):
        decode_filter(data)
