"""The feed of log lines never blocks the supervisor, and lost lines are counted."""

from __future__ import annotations

import contextlib
import select
from typing import TYPE_CHECKING

import pytest

from serfmp.agent.logs.log_feed import INTERVAL, QUEUE_LIMIT, LogFeed
from serfmp.agent.logs.log_hub import LogHub
from serfmp.process import frame_codec, frames
from serfmp.process.log import BATCH_DELAY, BURST_TIME, RING_LINES, STREAM_DELAY, ChildLog, decode_lines
from serfmp.process.log_stream import MessageReader, split_messages
from serfmp.process.loop import Loop
from serfmp.system.sockets import socket_pair

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def loop() -> Loop:
    return Loop()


@pytest.fixture
def feed(loop: Loop) -> Iterator[LogFeed]:
    made = LogFeed(loop)
    yield made
    made.close()


def read(feed: LogFeed, loop: Loop) -> list[frames.LogLine]:
    """Return all lines that arrive within two intervals."""
    found: list[frames.LogLine] = []
    over: list[bool] = []
    loop.call_later(2 * INTERVAL, lambda: over.append(True))

    def add(messages: list[bytes]) -> None:
        found.extend(line for message in messages for line in frame_codec.decode_log_lines(message))

    reader = MessageReader(loop, feed.reader.dup(), add)
    while not over or select.select([feed.reader], [], [], 0)[0]:
        loop.run_once()
    reader.close()
    return found


def test_the_feed_queues_a_limited_number_of_lines_for_a_reader_that_does_not_read(loop: Loop, feed: LogFeed) -> None:
    hub = LogHub()
    hub.outputs.append(feed.add)
    for number in range(20_000):
        hub.write("INFO", "agent", f"line {number:200}")
    assert len(hub.recent) == RING_LINES
    in_the_kernel = 10_000
    assert feed.dropped > 20_000 - QUEUE_LIMIT - in_the_kernel
    numbers = [line.number for line in read(feed, loop)]
    assert numbers[-QUEUE_LIMIT:] == list(range(20_001 - QUEUE_LIMIT, 20_001))
    assert len(numbers) == 20_000 - feed.dropped
    assert numbers == sorted(set(numbers))


def test_a_new_reader_gets_only_the_recent_lines(loop: Loop, feed: LogFeed) -> None:
    hub = LogHub()
    hub.outputs.append(feed.add)
    for _ in range(2000):
        hub.write("INFO", "agent", "x")
    feed.restart(hub.recent)
    hub.write("INFO", "agent", "new")
    assert [line.number for line in read(feed, loop)] == list(range(2001 - RING_LINES, 2002))


def test_lines_without_a_reader_wait_until_there_is_one(loop: Loop, feed: LogFeed) -> None:
    loop.phase = loop.clock()
    hub = LogHub()
    hub.outputs.append(feed.add)
    feed.set_readers(False)
    for _ in range(3):
        hub.write("INFO", "agent", "x")
    assert not read(feed, loop)
    feed.set_readers(True)
    hub.write("INFO", "agent", "x")
    assert [line.number for line in read(feed, loop)] == [1, 2, 3, 4]


def test_a_feed_with_a_level_numbers_only_the_lines_that_it_sends(loop: Loop) -> None:
    feed = LogFeed(loop, "INFO")
    hub = LogHub()
    hub.outputs.append(feed.add)
    for level in ("INFO", "DEBUG", "ERR", "TRACE", "odd"):
        hub.write(level, "agent", "x")
    feed.set_level("ERR")
    for level in ("WARN", "ERR"):
        hub.write(level, "agent", "x")
    assert [(line.number, line.level) for line in read(feed, loop)] == [(1, "INFO"), (2, "ERR"), (3, "odd"), (4, "ERR")]
    feed.close()


def test_a_line_larger_than_the_socket_buffer_arrives_whole(loop: Loop, feed: LogFeed) -> None:
    texts = ["x" * 1_000_000, "after"]
    for text in texts:
        feed.add(frames.LogLine(0, 0.0, "INFO", "agent", text))
    assert [line.text for line in read(feed, loop)] == texts


def test_the_successor_of_a_reader_loses_only_the_message_that_was_read_in_part(loop: Loop, feed: LogFeed) -> None:
    for number in (1, 2):
        feed.add(frames.LogLine(number, 0.0, "INFO", "agent", "x" * 100))
        feed.set_readers(True)
    feed.reader.recv(50)
    assert [line.number for line in read(feed, loop)] == [2]


def test_messages_are_the_same_however_the_stream_is_cut(loop: Loop, feed: LogFeed) -> None:
    for number in range(3):
        feed.add(frames.LogLine(number, 0.0, "INFO", "agent", "x" * number))
        feed.set_readers(True)
    feed.end()
    with feed.reader.makefile("rb") as file:
        stream = file.read()
    whole, _rest = split_messages(stream)
    assert len(whole) == 3
    for cut in range(len(stream)):
        first, rest = split_messages(stream[:cut])
        assert first + split_messages(rest + stream[cut:])[0] == whole


class LogSocket:
    """The log of a process, and the socket on which its lines arrive."""

    def __init__(self, loop: Loop) -> None:
        self._reader, self._writer = socket_pair(64 * 1024)
        self._reader.setblocking(False)
        self.log = ChildLog(self._writer, "gossip", "INFO", loop)

    def read(self) -> list[list[tuple[float, str, str, str]]]:
        """Return the lines of each message that has arrived."""
        data = b""
        with contextlib.suppress(BlockingIOError):
            while True:
                data += self._reader.recv(65536)
        return [[*decode_lines(message)] for message in split_messages(data)[0]]

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


@pytest.fixture
def child(loop: Loop) -> Iterator[LogSocket]:
    with contextlib.closing(LogSocket(loop)) as made:
        yield made


@pytest.mark.linux
def test_debug_lines_leave_room_for_those_of_the_agents_level(child: LogSocket) -> None:
    child.log.set_level("WARN")
    for _ in range(5000):
        child.log.write("DEBUG", "agent", "x" * 100)
    child.log.write("TRACE", "agent", "below every level")
    child.log.write("WARN", "agent", "important")
    assert child.log.dropped_for_monitors > 0
    assert child.log.dropped == 0
    lines = [line for message in child.read() for line in message]
    assert lines[-1][1:] == ("WARN", "agent", "important")
    assert {line[1] for line in lines[:-1]} == {"DEBUG"}


def test_lines_are_sent_in_batches_and_in_order(loop: Loop, child: LogSocket) -> None:
    messages: list[list[str]] = []

    def write_and_wait(*lines: tuple[str, str]) -> None:
        for level, text in lines:
            child.log.write(level, "agent", text)
        before = len(messages)
        while len(messages) == before:
            loop.run_once()
            messages.extend([line[3] for line in message] for message in child.read())

    write_and_wait(("DEBUG", "1"), ("INFO", "2"))
    write_and_wait(("DEBUG", "3"), ("DEBUG", "4"), ("INFO", "5"), ("DEBUG", "6"))
    write_and_wait(("DEBUG", "7"))
    assert messages == [["1", "2"], ["3", "4", "5", "6"], ["7"]]


def test_a_line_written_at_the_end_of_an_iteration_needs_no_other_one(loop: Loop, child: LogSocket) -> None:
    loop.before_wait.append(lambda: child.log.write("INFO", "agent", "x"))
    loop.skip_wait()
    loop.run_once()
    assert [len(message) for message in child.read()] == [1]


def test_a_burst_of_lines_leaves_at_once_and_a_steady_stream_in_few_batches() -> None:
    now, lines, burst = 0.0, 400, round(BURST_TIME / STREAM_DELAY)
    loop = Loop(lambda: now)
    batches: list[int] = []
    with contextlib.closing(LogSocket(loop)) as child:
        for number in range(lines):
            now = number * BATCH_DELAY * 1.25
            child.log.write("INFO", "agent", "x")
            loop.skip_wait()
            loop.run_once()
            batches += map(len, child.read())
    assert batches[:burst] == [1] * burst
    assert len(batches) <= burst + 1 + now / STREAM_DELAY
    assert lines - sum(batches) <= STREAM_DELAY / BATCH_DELAY
