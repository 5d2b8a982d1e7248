"""A handler process's socket to its worker, for calls, replies and log records (`serfmp.wire.handler_protocol`)."""

from __future__ import annotations

import logging
import marshal
import os
from contextlib import suppress
from typing import Any

from serfmp.system.host_socket import IS_SOCKET
from serfmp.wire.handler_protocol import BODY_SIZE, HEADER, LENGTH, LOG, MAGIC, PART, REPLY


def take_socket() -> int:
    """Move the socket from standard input to a non-inheritable descriptor, and return the new descriptor."""
    channel = os.dup(0)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    return channel


def identify(descriptor: int) -> int | None:
    """Return a descriptor's inode number, or None if it is closed. This detects a descriptor that was reused."""
    try:
        return os.fstat(descriptor).st_ino
    except OSError:
        return None


class Channel:
    """The socket to the worker. Only `send_record` may be called from other threads."""

    def __init__(self) -> None:
        self.descriptor = take_socket()
        self._identity = identify(self.descriptor)
        self._reader = os.fdopen(self.descriptor, "rb", closefd=False)
        self._is_reading = False
        self._formatter = logging.Formatter("%(name)s: %(message)s")

    @property
    def is_intact(self) -> bool:
        """Whether the descriptor is still the socket. A handler may close it, and open a file with its number."""
        return identify(self.descriptor) == self._identity

    def receive(self) -> Any:
        """Wait for a message from the worker. Return None if the socket is closed."""
        self._is_reading = True
        try:
            header = self._reader.read(LENGTH.size)
            return marshal.loads(self._reader.read(*LENGTH.unpack(header))) if header else None  # noqa: S302
        except ConnectionError:  # the worker has closed the socket before it had read all records
            return None
        finally:
            self._is_reading = False

    def reply(self, code: int, flags: int, failure: str = "", output: bytes = b"", limit: int = 0) -> None:
        """Send the worker the result of a module import or handler call, with the last `limit` bytes of `output`."""
        start = max(0, len(output) - limit)
        try:
            while len(output) - start > BODY_SIZE:
                self._write(HEADER.pack(MAGIC, PART, 0, 0, 0, 0, BODY_SIZE) + output[start : start + BODY_SIZE])
                start += BODY_SIZE
            reason, body = failure.encode(errors="replace")[:255], output[start:]
            self._write(HEADER.pack(MAGIC, REPLY, code, flags, len(output), len(reason), len(body)) + reason + body)
        except ConnectionError:  # `receive` notices that the worker has gone
            return

    def forward_records(self) -> None:
        """Send the records of all loggers to the worker from now on, and set the root logger's level to INFO."""
        # A handler on the root logger would not do: `dictConfig` removes it, `propagate` bypasses it, and its presence
        # makes the module's own `basicConfig` do nothing.
        call_handlers = logging.Logger.callHandlers

        def forward(logger: logging.Logger, record: logging.LogRecord) -> None:
            self.send_record(record)
            call_handlers(logger, record)

        logging.Logger.callHandlers = forward  # type: ignore[method-assign, assignment]
        logging.getLogger().setLevel(logging.INFO)
        # It logs each request's URL at INFO, and the URL of a webhook is a secret.
        logging.getLogger("httpx").setLevel(logging.WARNING)

    def send_record(self, record: logging.LogRecord) -> None:
        """Send a log record to the worker, or drop it if the socket is unavailable."""
        if not self.is_intact or (self._is_reading and not IS_SOCKET):
            return
        try:
            text = self._formatter.format(record)
        except Exception:  # noqa: BLE001  wrong arguments must not fail the call, as with any handler of `logging`
            text = f"{record.name}: {record.pathname}:{record.lineno}: the arguments do not match the format string"
        body = text.encode(errors="backslashreplace")
        if len(body) > BODY_SIZE:
            # The beginning has the message and the user's line, the end has the exception.
            kept = BODY_SIZE // 2 - 4
            body = body[:kept] + b" ... " + body[-kept:]
        with suppress(OSError):
            self._write(HEADER.pack(MAGIC, LOG, min(max(record.levelno, 0), 255), 0, 0, 0, len(body)) + body)

    def _write(self, message: bytes) -> None:
        while message:
            message = message[os.write(self.descriptor, message) :]
