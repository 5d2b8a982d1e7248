"""Strangers who open streams cannot use up the places, the memory or the time that honest peers need."""

from __future__ import annotations

import socket
import time
import tracemalloc
from collections import Counter
from typing import TYPE_CHECKING

import pytest

from serfmp.io.gossip import gossip_stream, streams
from serfmp.io.gossip.gossip_stream import DETECTOR_TIME, SLOWEST_RATE
from serfmp.io.gossip.streams import INBOUND_LIMIT, LOGGED_LINES
from serfmp.process import frames
from serfmp.process.loop import Loop
from serfmp.wire import lzw
from serfmp.wire.messages import Ping, encode
from serfmp.wire.msgpack_raw import pack
from serfmp.wire.packet import PacketFormat
from serfmp.wire.push_pull import encode_push_pull
from serfmp.wire.stream import seal_stream
from tests.harness.waiting import eventually
from tests.io.gossip.stage import open_streams

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

FORMAT = PacketFormat()
PING = seal_stream(encode(Ping(1, "n")), FORMAT, outbound=True)
MIB = 1 << 20


def push_pull(size: int) -> bytes:
    """Return a push/pull of about `size` bytes."""
    return encode_push_pull(False, [], bytes(size))


def compressed_push_pull(size: int) -> bytes:
    """Return a short message that expands to a push/pull of about `size` bytes."""
    return b"\x09" + pack({b"Algo": 0, b"Buf": lzw.compress(push_pull(size))})


class Server:
    """The real streams on a loop. The test is the detector and all peers."""

    def __init__(self, timeout: float = 60.0) -> None:
        self.later = 0.0
        """Seconds by which the clock of the loop is ahead."""
        self.loop = Loop(lambda: time.monotonic() + self.later)
        self.counters: Counter[str] = Counter()
        self.lines: list[str] = []
        self.arrived: dict[int, bytes] = {}
        self.peers: list[socket.socket] = []
        self.most_held = 0
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        self.streams = open_streams(self.loop, self.listener, timeout, self._on_frame, self.counters, self._log)

    def _on_frame(self, frame: frames.StreamArrived) -> None:
        self.arrived[frame.stream] = bytes(frame.message)

    def _log(self, level: str, text: str) -> None:
        self.lines.append(f"[{level}] {text}")

    def connect(self, data: bytes = b"") -> socket.socket:
        """Connect a peer and send `data`, as far as the server reads it."""
        peer = socket.create_connection(self.listener.getsockname(), timeout=20)
        peer.setblocking(False)
        self.peers.append(peer)
        unsent = memoryview(data)

        def sent() -> bool:
            nonlocal unsent
            try:
                while unsent:
                    unsent = unsent[peer.send(unsent[: 256 * 1024]) :]
            except BlockingIOError:
                return False
            except OSError:  # the server has closed the stream
                return True
            return True

        self.run_until(sent, "the data is sent")
        return peer

    def run_until(self, condition: Callable[[], object], what: str) -> None:
        def check() -> object:
            self.loop.call_later(0.001, lambda: None)
            self.loop.run_once()
            self.most_held = max(self.most_held, self.streams._limits.held)
            return condition()

        eventually(check, 60.0, what, interval_s=0.0)

    def run_until_open(self, count: int) -> None:
        self.run_until(lambda: len(self.streams._inbound) == count, f"{count} streams are open")

    def count_waiting(self) -> int:
        """Return how many complete messages wait for the detector."""
        return sum(stream.request is not None and not stream.at_detector for stream in self.streams._inbound.values())

    def close(self) -> None:
        for peer in self.peers:
            peer.close()
        for stream in list(self.streams._inbound.values()):
            stream.close()
        self.listener.close()


@pytest.fixture
def server() -> Iterator[Server]:
    made = Server()
    yield made
    made.close()


def is_closed(peer: socket.socket) -> bool:
    try:
        return peer.recv(1000) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


@pytest.mark.parametrize("sent", [b"", PING[:1], push_pull(100_000)[:50_000]])
def test_an_idle_stream_gives_way_to_a_new_one(server: Server, sent: bytes) -> None:
    idle = [server.connect(sent) for _ in range(INBOUND_LIMIT)]
    server.run_until_open(INBOUND_LIMIT)
    for number in range(3):
        server.connect(PING)
        server.run_until(lambda: len(server.arrived) > number, "the ping has arrived")  # noqa: B023
    assert server.counters["serfmp.tcp.displaced"] == 3
    server.run_until(lambda: sum(map(is_closed, idle)) == 3, "three idle streams are closed")


def test_the_detector_may_need_longer_for_an_answer_than_a_peer_for_its_request() -> None:
    server = Server(timeout=10.0)
    try:
        answered, unanswered = server.connect(PING), server.connect(PING)
        server.run_until(lambda: len(server.arrived) == 2, "the requests have arrived")
        unfinished = server.connect(PING[:1])
        server.run_until_open(3)
        server.later += 11.0
        server.run_until(lambda: is_closed(unfinished), "the deadline of a peer")
        server.streams.answer(min(server.arrived), b"the answer")
        server.run_until(lambda: len(server.streams._inbound) == 1, "the answer is sent")
        assert answered.recv(1000)
        server.later += DETECTOR_TIME
        server.run_until(lambda: is_closed(unanswered), "the deadline of the detector")
    finally:
        server.close()


@pytest.mark.parametrize(("rate", "arrives"), [(SLOWEST_RATE, True), (SLOWEST_RATE // 4, False)])
def test_a_long_message_may_exceed_the_timeout_unless_it_only_trickles(
    server: Server, rate: int, arrives: bool
) -> None:
    message, step = push_pull(200 * SLOWEST_RATE), 20
    peer = server.connect()
    server.run_until_open(1)
    (stream,) = server.streams._inbound.values()
    for start in range(0, len(message), step * rate):
        peer.sendall(message[start : start + step * rate])
        sent = min(len(message), start + step * rate)
        server.run_until(lambda: stream.moved == sent or is_closed(peer), "the part is read")  # noqa: B023
        if is_closed(peer):
            break
        server.later += step * (sent < len(message))
    server.run_until(lambda: server.arrived or is_closed(peer), "the stream has a result")
    assert bool(server.arrived) == arrives


def test_a_peer_that_stops_gets_one_timeout_however_much_it_has_sent(server: Server) -> None:
    peer = server.connect(push_pull(MIB)[:-1])
    server.run_until(lambda: [one for one in server.streams._inbound.values() if one.moved > MIB], "all is read")
    server.later += 61
    server.run_until(lambda: is_closed(peer), "the deadline")
    assert "i/o timeout" in server.lines[-1]


def test_a_stream_that_waits_for_the_detector_does_not_give_way(server: Server) -> None:
    for _ in range(INBOUND_LIMIT):
        server.connect(PING)
    server.run_until(lambda: len(server.arrived) == INBOUND_LIMIT, "all pings have arrived")
    for _ in range(3 * LOGGED_LINES):
        server.connect()
    server.run_until(lambda: server.counters["serfmp.tcp.refused"] == 3 * LOGGED_LINES, "further streams are refused")
    assert len(server.streams._inbound) == INBOUND_LIMIT
    assert sum("Too many pending push/pull requests" in line for line in server.lines) == LOGGED_LINES


def test_a_stream_that_sends_nothing_is_closed_early(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server.streams, "_first_bytes", 0.05)
    slow = server.connect(PING[:1])
    silent = server.connect()
    server.run_until(lambda: is_closed(silent), "the silent stream is closed")
    assert not is_closed(slow)


def test_unfinished_messages_leave_memory_for_others(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip_stream, "HELD_LIMIT", 8 * MIB)
    for _ in range(20):
        server.connect(push_pull(MIB)[:-1])
    server.later += 5.0
    message = push_pull(2 * MIB)
    server.connect(message)
    server.run_until(lambda: message in server.arrived.values(), "a complete message has arrived")
    assert server.counters["serfmp.tcp.memory_full"] > 0
    assert server.most_held <= 9 * MIB


def test_other_streams_make_room_for_the_copy_that_the_detector_gets(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gossip_stream, "HELD_LIMIT", 8 * MIB)
    for _ in range(4):
        server.connect(push_pull(MIB)[:-1])
    server.run_until(lambda: server.streams._limits.held > 4 * MIB - 1, "four streams hold a MiB each")
    server.later += 5.0
    server.connect(push_pull(3 * MIB))
    server.run_until(lambda: server.arrived, "a complete message has arrived")
    assert server.counters["serfmp.tcp.memory_full"] >= 2


@pytest.mark.integration
@pytest.mark.long
def test_content_that_expands_leaves_memory_and_time_for_others(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gossip_stream, "HELD_LIMIT", 32 * MIB)
    bomb = compressed_push_pull(15 * MIB)
    for _ in range(30):
        server.connect(bomb)
    server.connect(PING)
    server.run_until(lambda: encode(Ping(1, "n")) in server.arrived.values(), "the ping has arrived")
    assert len(server.arrived) < 5, "the ping did not wait for the others"
    server.run_until(lambda: not server.streams._limits._one_by_one, "all content is decoded or refused")
    assert server.most_held <= 33 * MIB


@pytest.mark.integration
def test_streams_that_expand_take_little_memory_while_they_wait_for_decoding(server: Server) -> None:
    bomb = compressed_push_pull(8 * MIB)
    waiting = server.streams._limits._one_by_one
    for _ in range(10):
        server.connect(bomb)
    server.run_until(lambda: len(waiting) > 1, "a stream waits behind another one")
    assert waiting[-1].held < 100_000


@pytest.mark.integration
@pytest.mark.long
def test_streams_that_are_closed_while_they_wait_for_decoding_free_their_memory(server: Server) -> None:
    bomb = compressed_push_pull(8 * MIB)
    limits = server.streams._limits
    tracemalloc.start()
    try:
        for _ in range(10):
            server.connect(bomb)
        server.run_until(lambda: limits.held > 4 * MIB, "the streams have begun to expand")
        limits.make_room(gossip_stream.HELD_LIMIT)
        assert tracemalloc.get_traced_memory()[0] < MIB
    finally:
        tracemalloc.stop()


def test_a_flood_of_connections_delays_a_message_by_milliseconds_only(server: Server) -> None:
    server.streams._limits.spend(1000.0)
    server.connect(PING)
    began = server.loop.clock()
    server.run_until(lambda: server.arrived, "the ping has arrived")
    assert server.loop.clock() - began < 10


def test_long_messages_wait_for_the_detector_and_short_ones_do_not(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "DETECTOR_LIMIT", 3 * MIB)
    for _ in range(3):
        server.connect(push_pull(2 * MIB))
    server.run_until(lambda: server.count_waiting() == 2, "two messages wait")
    (first,) = server.arrived
    server.connect(PING)
    server.run_until(lambda: len(server.arrived) == 2, "the ping has arrived")
    server.streams.answer(first)
    assert len(server.arrived) == 2, "the detector still has the ping"
    server.streams.answer(max(server.arrived), b"answer")
    assert len(server.arrived) == 3


def test_a_message_counts_until_the_detector_has_answered_it(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """The detector still has the message of a peer that has closed its stream."""
    monkeypatch.setattr(streams, "DETECTOR_LIMIT", 3 * MIB)
    peer = server.connect(push_pull(2 * MIB))
    server.run_until(lambda: server.arrived, "the first message has arrived")
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")
    peer.close()
    server.run_until_open(0)
    server.connect(push_pull(2 * MIB))
    server.run_until(server.count_waiting, "the second message waits")
    server.streams.answer(min(server.arrived))
    assert len(server.arrived) == 2


def test_answers_are_compressed_except_in_a_burst(server: Server) -> None:
    peers = [server.connect(push_pull(10)) for _ in range(2)]
    server.run_until(lambda: len(server.arrived) == 2, "both requests have arrived")
    sizes = []
    for number, peer in zip(sorted(server.arrived), peers, strict=True):
        server.streams.answer(number, push_pull(5000))
        server.run_until_open(1 - len(sizes))
        sizes.append(len(peer.recv(65536)))
    assert sizes[0] > 5000 > sizes[1]
