"""Carries log lines over stream sockets, from child processes via the supervisor to the RPC and logger processes.

Each message is prefixed with `_MARK` and its length. A reader that is killed may have read a part of a message. Its
successor reads from the same socket, and skips to the next mark. Log lines cannot contain `_MARK`: the supervisor has
escaped their control characters.

Nothing blocks.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from serfmp.process.loop import WRITE, Loop

READ_SIZE: Final = 32 * 1024
"""Maximum number of bytes read per loop iteration."""

_MARK: Final = b"\0log lines\0"
_HEADER: Final = struct.Struct(f">{len(_MARK)}sI")


class MessageWriter:
    """Sends messages without blocking.

    After `send` finds the socket full, `on_room()` is called once it is writable.
    """

    def __init__(self, loop: Loop, sock: socket.socket, on_room: Callable[[], None] = lambda: None) -> None:
        sock.setblocking(False)
        self._loop = loop
        self._sock = sock
        self._on_room = on_room
        self._rest = b""
        """The unsent remainder of a partially written message."""
        self.is_waiting = False
        """Whether the writer is waiting for the socket to become writable."""

    def send(self, message: bytes) -> bool:
        """Send a message. Return False if the socket is full or has no reader."""
        if self._rest:
            self._rest = self._write(self._rest)
            if self._rest:
                return False
        data = _HEADER.pack(_MARK, len(message)) + message
        rest = self._write(data)
        if len(rest) == len(data):
            return False
        self._rest = rest
        return True

    def _write(self, data: bytes) -> bytes:
        """Send data, and return the part that the socket has not taken."""
        try:
            data = data[self._sock.send(data) :]
        except ConnectionError:
            return data
        except OSError:  # full, or the kernel has no memory
            pass
        if data and not self.is_waiting:
            self.is_waiting = True
            self._loop.add(self._sock, self._on_writable, WRITE)
        return data

    def _on_writable(self, _events: int) -> None:
        self.is_waiting = False
        self._loop.remove(self._sock)
        if self._rest:
            self._rest = self._write(self._rest)
        if not self._rest:
            self._on_room()


class MessageReader:
    """Reads messages from a socket, and passes each batch to `on_messages(messages)` in order."""

    def __init__(self, loop: Loop, sock: socket.socket, on_messages: Callable[[list[bytes]], None]) -> None:
        sock.setblocking(False)
        self._loop = loop
        self._sock = sock
        self._on_messages = on_messages
        self._unread = b""
        self.has_ended = False
        """Whether the stream has reached EOF, and all messages have been delivered."""
        loop.add(sock, self._on_readable)

    def close(self) -> None:
        """Deliver the remaining messages of a writer that has exited, and close the socket."""
        while not self.has_ended and self._read():
            pass
        self.has_ended = True
        self._loop.remove(self._sock)
        self._sock.close()

    def _on_readable(self, _events: int) -> None:
        self._read()

    def _read(self) -> bool:
        """Read once. Return False if nothing has arrived."""
        try:
            data = self._sock.recv(READ_SIZE)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        if not data:
            self.has_ended = True
            self._loop.remove(self._sock)
            return False
        messages, self._unread = split_messages(self._unread + data)
        self._on_messages(messages)
        return True


def split_messages(data: bytes) -> tuple[list[bytes], bytes]:
    """Split `data` into complete messages and a remainder, which may be the start of the next message."""
    messages: list[bytes] = []
    end = 0
    while (start := data.find(_MARK, end)) >= 0:
        body = start + _HEADER.size
        if body > len(data) or (end := body + _HEADER.unpack_from(data, start)[1]) > len(data):
            return messages, data[start:]
        messages.append(data[body:end])
    return messages, data[max(end, len(data) - len(_MARK)) :]


def discard_unread(sock: socket.socket) -> None:
    """Discard the bytes that have arrived."""
    sock.setblocking(False)
    with suppress(OSError):
        while sock.recv(READ_SIZE):
            pass
