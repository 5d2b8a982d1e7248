"""Polls descriptors on POSIX systems, using `poll`.

On macOS, POLLHUP can mean either a half-closed or a failed connection, and a failed connection gets no POLLOUT. So
POLLHUP is translated into whichever events the caller requested. Descriptors with no requested events are not polled.
macOS cannot poll a terminal.
"""

from __future__ import annotations

import select
import sys
from typing import Final

assert sys.platform != "win32"

READ: Final = select.POLLIN
WRITE: Final = select.POLLOUT
ERROR: Final = select.POLLERR | select.POLLNVAL


class Poller:
    """Waits for descriptors; `serfmp.system.polling` has the contract."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._wanted: dict[int, int] = {}

    def register(self, descriptor: int, events: int) -> None:
        """Set the events that a descriptor is watched for."""
        if events:
            self._wanted[descriptor] = events
            self._poll.register(descriptor, events)
        else:
            self.unregister(descriptor)

    modify = register

    def unregister(self, descriptor: int) -> None:
        """Stop watching a descriptor."""
        if self._wanted.pop(descriptor, 0):
            self._poll.unregister(descriptor)

    def poll(self, seconds: float, limit: int) -> list[tuple[int, int]]:
        """Wait up to `seconds` for I/O, and return at most `limit` (descriptor, events) pairs."""
        ready = self._poll.poll(seconds * 1000)
        if len(ready) > limit:
            del ready[limit:]
            for descriptor, _events in ready:  # to the end of the order, so that the others come first next time
                self._poll.unregister(descriptor)
                self._poll.register(descriptor, self._wanted[descriptor])
        return [
            (descriptor, self._wanted[descriptor] if events & select.POLLHUP else events)
            for descriptor, events in ready
        ]
