"""Waiting for descriptors, and waking a loop that waits."""

from __future__ import annotations

import os
import select
from contextlib import suppress
from typing import Final

READ: Final = select.EPOLLIN
WRITE: Final = select.EPOLLOUT
ERROR: Final = select.EPOLLERR | select.EPOLLHUP

Poller: Final = select.epoll
"""Has `register(fd, events)`, `modify(fd, events)`, `unregister(fd)` and `poll(seconds, limit)`."""


class Waker:
    """A descriptor that is readable from a call of `wake` until the next call of `clear`."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._reader

    def wake(self) -> None:
        """Make the descriptor readable. Any thread may call this."""
        with suppress(BlockingIOError):  # it is readable already
            os.write(self._writer, b"\0")

    def clear(self) -> None:
        """Consume earlier calls of `wake`. After thousands of them, the descriptor stays readable."""
        with suppress(BlockingIOError):
            os.read(self._reader, 4096)
