from __future__ import annotations

import time

import pytest

from serfmp.wire import lzw
from serfmp.wire.crypto import Keyring
from serfmp.wire.errors import WireError
from serfmp.wire.messages import Ack, Alive, ErrorReply, Ping, PushPullNode, User, encode
from serfmp.wire.msgpack_raw import pack
from serfmp.wire.packet import PacketFormat
from serfmp.wire.push_pull import encode_push_pull
from serfmp.wire.stream import COMPRESS_UP_TO, MAX_FRAME, MAX_MESSAGE, StreamReader, decode_stream_message, seal_stream

PLAIN = PacketFormat()
BLUE = PacketFormat(label="blue")
KEYED = PacketFormat(Keyring([bytes(16)]))
KEYED_BLUE = PacketFormat(Keyring([bytes(16)]), "blue")
PING = encode(Ping(1, "beta"))
NODE = PushPullNode(Alive(1, "node", bytes(4), 7946, bytes(100), bytes((1, 5, 2, 2, 5, 5))), 0)


def read(data: bytes, fmt: PacketFormat, inbound: bool = True) -> bytes | None:
    reader = StreamReader(fmt, inbound)
    reader.feed(data)
    while reader.step(1 << 20):
        pass
    return None if reader.message is None else bytes(reader.message)


def compressed(content: bytes) -> bytes:
    return b"\x09" + pack({b"Algo": 0, b"Buf": lzw.compress(content)})


def refused(data: bytes, fmt: PacketFormat, inbound: bool = True) -> WireError:
    with pytest.raises(WireError) as caught:
        read(data, fmt, inbound)
    return caught.value


@pytest.mark.parametrize("fmt", [PLAIN, BLUE, KEYED, KEYED_BLUE])
@pytest.mark.parametrize("count", [0, 1, 50])
def test_request_and_reply_arrive(fmt: PacketFormat, count: int) -> None:
    message = encode_push_pull(True, [NODE] * count, b"state")
    assert read(seal_stream(message, fmt, outbound=True), fmt) == message
    assert read(seal_stream(message, fmt, outbound=False), fmt, inbound=False) == message


def test_only_the_client_sends_a_label() -> None:
    assert seal_stream(PING, BLUE, outbound=True) == b"\xf4\x04blue" + PING
    assert seal_stream(PING, BLUE, outbound=False) == PING


def test_a_reply_without_label_is_authenticated_with_it() -> None:
    reply = seal_stream(encode(Ack(1)), KEYED_BLUE, outbound=False)
    assert read(reply, KEYED_BLUE, inbound=False) == encode(Ack(1))
    assert refused(reply, KEYED, inbound=False).setting == "encrypt"


@pytest.mark.parametrize(
    ("sent", "configured"), [(BLUE, PLAIN), (PLAIN, BLUE), (KEYED_BLUE, KEYED), (KEYED, KEYED_BLUE)]
)
def test_another_label_is_rejected_without_a_reply(sent: PacketFormat, configured: PacketFormat) -> None:
    error = refused(seal_stream(PING, sent, outbound=True), configured)
    assert (error.setting, error.reply) == ("label", None)


@pytest.mark.parametrize(("sent", "configured"), [(PLAIN, KEYED), (KEYED, PLAIN)])
def test_only_a_client_gets_a_reply_to_errors_of_the_outer_layers(sent: PacketFormat, configured: PacketFormat) -> None:
    error = refused(seal_stream(PING, sent, outbound=True), configured)
    assert error.reply is not None
    reply = read(error.reply, configured, inbound=False)
    assert reply is not None
    assert decode_stream_message(reply) == ErrorReply(str(error))
    assert refused(seal_stream(encode(Ack(1)), sent, outbound=False), configured, inbound=False).reply is None


@pytest.mark.parametrize(
    ("message", "inbound"), [(encode(Ack(1)), True), (encode(ErrorReply("no")), True), (PING, False)]
)
@pytest.mark.parametrize("fmt", [PLAIN, KEYED])
def test_unexpected_messages_are_rejected_without_a_reply(message: bytes, inbound: bool, fmt: PacketFormat) -> None:
    error = refused(seal_stream(message, fmt, outbound=True), fmt, inbound)
    assert "unexpected message of type" in str(error)
    assert error.reply is None


def test_a_user_message_ends_at_its_length() -> None:
    message = b"\x08\x81\xaaUserMsgLen\x05hello"
    assert read(message[:-1], PLAIN) is None
    assert read(message + b"more", PLAIN) == message
    assert decode_stream_message(message) == User(b"hello")
    with pytest.raises(WireError):
        decode_stream_message(message[:-1])


def test_an_incomplete_message_in_a_frame_is_rejected_at_once() -> None:
    assert refused(seal_stream(PING[:-3], KEYED, outbound=True), KEYED).reply is None


def test_only_messages_of_medium_size_that_become_shorter_are_compressed() -> None:
    small, middling, large = (encode_push_pull(True, [NODE], bytes(size)) for size in (0, 500, COMPRESS_UP_TO))
    assert [seal_stream(one, PLAIN, outbound=True)[0] for one in (small, middling, large)] == [6, 9, 6]


def test_compression_inside_compression_is_rejected() -> None:
    once = compressed(PING)
    assert read(once, PLAIN) == PING
    twice = compressed(once)
    assert str(refused(twice, PLAIN)) == "a stream contains an unexpected message of type 9"


@pytest.mark.long
def test_feed_does_a_limited_amount_of_work() -> None:
    message = encode_push_pull(True, [], bytes(10_000_000))
    reader = StreamReader(PLAIN, inbound=True)
    reader.feed(compressed(message))
    assert reader.message is None
    steps = 1
    while reader.step(1 << 16):
        steps += 1
    assert reader.message == message
    assert steps > 100


def feed_often(reader: StreamReader, data: bytes, times: int) -> None:
    for _ in range(times):
        reader.feed(data)


def test_an_endless_stream_is_rejected_at_the_limit() -> None:
    reader = StreamReader(PLAIN, inbound=True)
    chunk = (b"\xda\x7f\xf0" + bytes(0x7FF0)) * 32
    # Members of 32 KiB each: together far above the limit of a stream.
    reader.feed(b"\x06\x82\xa5Nodes\xce\x00\x10\x00\x00\xacUserStateLen\xce\x01\x40\x00\x00")
    with pytest.raises(WireError, match=f"longer than {MAX_MESSAGE} bytes"):
        feed_often(reader, chunk, MAX_MESSAGE // len(chunk) + 1)


def test_an_endless_map_is_rejected_early() -> None:
    reader = StreamReader(PLAIN, inbound=True)
    reader.feed(b"\x00\xdf\xff\xff\xff\xff")
    with pytest.raises(WireError, match="a map in a stream is longer than"):
        feed_often(reader, b"\xa1a\x01" * 10_000, 20)


def test_the_length_of_a_frame_is_checked_before_its_content_arrives() -> None:
    assert refused(b"\x0a" + (MAX_FRAME + 1).to_bytes(4, "big"), KEYED).reply is not None
    assert read(b"\x0a" + MAX_FRAME.to_bytes(4, "big"), KEYED) is None


def test_the_time_to_find_the_end_is_linear() -> None:
    def seconds(count: int) -> float:
        message = encode_push_pull(True, [NODE] * count, b"")
        reader = StreamReader(PLAIN, inbound=True)
        began = time.process_time()
        for at in range(0, len(message), 100):
            reader.feed(message[at : at + 100])
        assert reader.message == message
        return time.process_time() - began

    # If every call began at the start, sixteen times the input would take 256 times as long.
    assert min(seconds(4000) for _ in range(3)) < 80 * max(seconds(250) for _ in range(3))


def step_often(reader: StreamReader, times: int) -> None:
    for _ in range(times):
        reader.step(4096)


@pytest.mark.parametrize(
    "content",
    [
        b"\x07" + bytes(5_000_000),
        b"\x08\x81\xaaUserMsgLen\xce\x01\x00\x00\x00" + bytes(5_000_000),
        b"\x06\x82\xa5Nodes\xce\x00\x10\x00\x00\xacUserStateLen\x00" + b"\x80" * 5_000_000,
    ],
    ids=["type", "length", "members"],
)
@pytest.mark.long
def test_decompression_stops_at_the_first_invalid_byte(content: bytes) -> None:
    reader = StreamReader(PLAIN, inbound=True)
    reader.add(compressed(content))
    with pytest.raises(WireError):
        step_often(reader, 100)
    assert reader.held < 200_000


@pytest.mark.parametrize(
    "fields",
    [
        b"\x82\xa4Algo\x00\xa3Buf%s",
        b"\x82\xa3Buf%s\xa4Algo\xc0",
        b"\xde\x00\x03\xa5Other\x93\x01\xa1x\xcd\x01\x00\xda\x00\x04Algo\x00\xa3Buf%s",
    ],
)
def test_a_compress_message_is_read_in_any_form_and_any_pieces(fields: bytes) -> None:
    data = b"\x09" + fields % pack(lzw.compress(PING))
    for size in (1, 7, len(data)):
        reader = StreamReader(PLAIN, inbound=True)
        for at in range(0, len(data), size):
            assert reader.message is None
            reader.feed(data[at : at + size])
        assert reader.message == PING


def test_an_endless_compress_message_is_rejected_early() -> None:
    for data in (b"\x09\x81\xa3Buf\xdb\x7f\x00\x00\x00", b"\x09\x81\xa3Buf" + b"\x91" * 2000, b"\x09\xde\xff\xff"):
        assert refused(data, PLAIN).reply is not None


def test_bytes_after_the_message_are_ignored() -> None:
    reader = StreamReader(PLAIN, inbound=True)
    reader.feed(PING)
    reader.feed(PING)
    assert reader.message == PING
    assert not reader.step(1)


@pytest.mark.parametrize(
    "data", [b"", b"\x00", b"\x01\x80", b"\x07\x80", b"\x09\x80", b"\x06\xc1", b"\x08\x81\xaaUserMsgLen\xff"]
)
def test_invalid_streams_are_rejected(data: bytes) -> None:
    with pytest.raises(WireError):
        decode_stream_message(data)
