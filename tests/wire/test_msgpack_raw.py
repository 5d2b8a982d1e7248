"""The accepted and the written forms of docs/internals/protocol/wire.md, MessagePack dialect."""

from __future__ import annotations

import tracemalloc

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.errors import UserError
from serfmp.wire.errors import WireError
from serfmp.wire.messages import Ping, decode_packet_message, encode
from serfmp.wire.msgpack_raw import pack

PING = Ping(7, "beta")


def old(value: object) -> bytes:
    packed: bytes = msgpack.packb(value, use_bin_type=False)
    return packed


def ping(body: bytes) -> Ping:
    message = decode_packet_message(b"\x00" + body)
    assert isinstance(message, Ping)
    return message


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"\x82\xa4Node\xa4beta\xa5SeqNo\x07", id="fixraw"),
        pytest.param(b"\x82\xa4Node\xda\x00\x04beta\xa5SeqNo\x07", id="raw16"),
        pytest.param(b"\x82\xa4Node\xdb\x00\x00\x00\x04beta\xa5SeqNo\x07", id="raw32"),
        pytest.param(b"\x82\xa4Node\xd9\x04beta\xa5SeqNo\x07", id="str8"),
        pytest.param(b"\x82\xc4\x04Node\xc4\x04beta\xa5SeqNo\x07", id="bin8 for text and key"),
        pytest.param(b"\x82\xa5SeqNo\x07\xa4Node\xa4beta", id="other order"),
        pytest.param(b"\x83\xa5SeqNo\x01\xa4Node\xa4beta\xa5SeqNo\x07", id="repeated key"),
        pytest.param(b"\xde\x00\x02\xa4Node\xa4beta\xa5SeqNo\x07", id="map16"),
        pytest.param(b"\xdf\x00\x00\x00\x02\xa4Node\xa4beta\xa5SeqNo\x07", id="map32"),
        pytest.param(b"\x82\xa4Node\xa4beta\xa5SeqNo\x07trailing", id="bytes behind the body"),
        pytest.param(b"\x82\xa4Node\xa4beta\xa5SeqNo\xcc\x07", id="u8"),
        pytest.param(b"\x82\xa4Node\xa4beta\xa5SeqNo\xcf" + bytes(7) + b"\x07", id="u64"),
        pytest.param(b"\x82\xa4Node\xa4beta\xa5SeqNo\xd3" + bytes(7) + b"\x07", id="i64"),
        pytest.param(b"\x83\xa4Node\xa4beta\xa5SeqNo\x07\xa3odd\xd6\x05abcd", id="unknown field with ext"),
        pytest.param(b"\x83\xa4Node\xa4beta\xa5SeqNo\x07\xa3odd\xd4\xff\x00", id="unknown field with a bad timestamp"),
        pytest.param(b"\x83\xa4Node\xa4beta\xa5SeqNo\x07\xa3odd\x81\x05\x06", id="unknown field with integer keys"),
        pytest.param(b"\x83\xa4Node\xa4beta\xa5SeqNo\x07\xa3odd\x81\x90\x06", id="unknown field with a list as key"),
        pytest.param(b"\x83\xa4Node\xa4beta\xa5SeqNo\x07\xa3odd\xdc\x08\x00" + bytes(0x800), id="unknown long array"),
        pytest.param(b"\x83\xa4Node\xa4beta\xa5SeqNo\x07\xa5seqno\x08", id="other case is unknown"),
    ],
)
def test_all_accepted_forms_of_a_body_are_equal(body: bytes) -> None:
    assert ping(body) == PING


def test_missing_and_nil_are_zero() -> None:
    assert ping(b"\x80") == ping(b"\xc0") == ping(b"\x82\xa4Node\xc0\xa5SeqNo\xc0") == Ping(0, "")


@pytest.mark.parametrize("value", [b"\xa4\x7f\x00\x00\x01", b"\xc4\x04\x7f\x00\x00\x01", b"\xd9\x04\x7f\x00\x00\x01"])
def test_bytes_are_accepted_as_raw_bin_and_str8(value: bytes) -> None:
    assert ping(b"\x81\xaaSourceAddr" + value).source_address == b"\x7f\x00\x00\x01"


def test_bytes_are_accepted_as_an_array_of_small_integers() -> None:
    assert ping(b"\x81\xaaSourceAddr\x94\x7f\x00\x00\x01").source_address == b"\x7f\x00\x00\x01"


@pytest.mark.parametrize("value", [0, 1, False, True, None])
def test_zero_and_one_are_accepted_as_booleans(value: object) -> None:
    body = {"Nack": value, "Node": "a", "Port": 1, "SeqNo": 1, "Target": bytes(4)}
    assert getattr(decode_packet_message(b"\x01" + old(body)), "nack", None) is bool(value)


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(b"\xc1", id="reserved byte"),
        pytest.param(b"\x05", id="an integer as body"),
        pytest.param(b"\x92\xa4beta\x07", id="an array as body"),
        pytest.param(b"\x81\x05\x06", id="integer key"),
        pytest.param(b"\x81\xc0\x06", id="nil key"),
        pytest.param(b"\x81\xa5SeqNo\xa17", id="text for an integer"),
        pytest.param(b"\x81\xa5SeqNo\xc3", id="truth for an integer"),
        pytest.param(b"\x81\xa5SeqNo\xcb" + bytes(8), id="float for an integer"),
        pytest.param(b"\x81\xa5SeqNo\xff", id="negative"),
        pytest.param(b"\x81\xa5SeqNo\xcf\x00\x00\x00\x01" + bytes(4), id="too large"),
        pytest.param(b"\x81\xa4Node\x07", id="integer for text"),
        pytest.param(b"\x81\xa4Node\xd4\x05a", id="ext for text"),
        pytest.param(b"\x81\xa4Node\xd4\xff\x00", id="bad timestamp for text"),
        pytest.param(b"\x81\xaaSourceAddr\x94\x7f\x00\x00\xcd\x01\x00", id="large integers for bytes"),
        pytest.param(b"\x81\xa3odd" + b"\x91" * 3000, id="nested too deep"),
        pytest.param(b"\xdf\xff\xff\xff\xff\xa4Node\xa1x", id="claims many pairs"),
        pytest.param(b"\x81\xa4Node\xdb\xff\xff\xff\xffab", id="claims a long text"),
        pytest.param(b"\x81\xa3odd\xdd\xff\xff\xff\xff", id="claims a long array"),
    ],
)
def test_invalid_bodies_are_rejected(body: bytes) -> None:
    with pytest.raises(WireError):
        ping(body)


def test_lengths_in_the_data_reserve_no_memory() -> None:
    nested = b"\x81\xa3odd" + b"\xdd\x00\x0f\xff\xff" * 1000 + bytes(1 << 20)
    tracemalloc.start()
    try:
        with pytest.raises(WireError):
            ping(nested)
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


def test_invalid_utf8_is_kept() -> None:
    message = ping(b"\x82\xa4Node\xa3\xff\xfe\x80\xa5SeqNo\x07")
    assert b"\xa4Node\xa3\xff\xfe\x80" in encode(message)


@given(st.integers(-(2**63), 2**64 - 1))
def test_integers_are_the_same_after_encoding(number: int) -> None:
    assert msgpack.unpackb(pack(number)) == number


@pytest.mark.parametrize("length", [0, 31, 32, 255, 65535, 65536])
def test_bytes_and_text_have_the_same_form(length: int) -> None:
    assert pack("x" * length) == pack(b"x" * length) == raw_header(length) + b"x" * length


def raw_header(length: int) -> bytes:
    if length < 32:
        return bytes((0xA0 + length,))
    return b"\xda" + length.to_bytes(2, "big") if length < 65536 else b"\xdb" + length.to_bytes(4, "big")


def test_a_lone_surrogate_is_a_user_error() -> None:
    with pytest.raises(UserError, match="lone surrogate"):
        pack({"a": ["\ud800"]})
