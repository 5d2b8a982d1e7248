"""Counts the output that RPC clients have not read yet, and keeps one copy of equal large answers.

A hundred applications that start together all ask for the same key-value store. They share one buffer, so they count
as one against `UNREAD_LIMIT`, and none is disconnected for it.
"""

from __future__ import annotations

from typing import Final

UNREAD_LIMIT: Final = 64 * 1024 * 1024
"""Maximum number of bytes of answers that all RPC clients together have not read.

Beyond it, clients that have not read for a second are closed; at three times as much, also others.
"""

READING_TIME: Final = 1.0
"""Seconds since its last read for which a client counts as reading."""

READING_FACTOR: Final = 3
"""Factor by which clients that are all reading may exceed `UNREAD_LIMIT`, as while a store changes under them."""

SHARED_SIZE: Final = 64 * 1024
"""Minimum bytes of a buffer that is compared with the others."""


class UnreadOutput:
    """The buffers in the output queues of all clients."""

    def __init__(self) -> None:
        self.size = 0
        self._shared: dict[bytes, tuple[bytes, int]] = {}
        """For each large content, its one copy and the number of its holders."""

    def hold(self, part: bytes) -> bytes:
        """Count a buffer, and return the equal one that the client must queue."""
        if len(part) >= SHARED_SIZE:
            part, holders = self._shared.get(part, (part, 0))
            self._shared[part] = part, holders + 1
            if holders:
                return part
        self.size += len(part)
        return part

    def release(self, part: bytes) -> None:
        """Stop counting a buffer that `hold` has returned."""
        if len(part) >= SHARED_SIZE:
            _, holders = self._shared.pop(part)
            if holders > 1:
                self._shared[part] = part, holders - 1
                return
        self.size -= len(part)
