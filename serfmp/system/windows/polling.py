"""The Windows poller: Winsock's `select`, which takes sets of any size. Python's is limited to 512 sockets.

`WSAPoll` is no alternative. It reports the peer's FIN whatever events are wanted, so a loop that waits to write would
spin. Before Windows 10 version 2004 it does not report a connection that is refused.
"""

from __future__ import annotations

import ctypes
import math
import sys
import time
from itertools import islice
from typing import Final

from serfmp.system.windows import api

assert sys.platform == "win32"

READ: Final = 1
WRITE: Final = 4
ERROR: Final = 8

_SETS: Final = ((READ, READ), (WRITE, WRITE), (WRITE, ERROR))
"""The (requested, reported) events for each of `select`'s three socket sets. The third reports failed connects."""

_select: Final = api.declare("select", ctypes.c_int, ctypes.c_int, *[ctypes.c_void_p] * 4, failure=-1, library="ws2_32")


class Poller:
    """Waits for sockets to become ready, as documented in `serfmp.system.polling`."""

    def __init__(self) -> None:
        self._wanted: dict[int, int] = {}

    def register(self, descriptor: int, events: int) -> None:
        """Set the events that a socket is watched for."""
        self._wanted[descriptor] = events

    modify = register

    def unregister(self, descriptor: int) -> None:
        """Stop watching a socket."""
        del self._wanted[descriptor]

    def poll(self, seconds: float, limit: int) -> list[tuple[int, int]]:
        """Wait up to `seconds` for a ready socket. Return at most `limit` pairs of `(descriptor, events)`."""
        if not any(self._wanted.values()):  # an error for `select`
            time.sleep(seconds)
            return []
        sets = [self._make_set(wanted) for wanted, _reported in _SETS]
        # Winsock waits for whole milliseconds, and would round down.
        timeout = (ctypes.c_long * 2)(*divmod(math.ceil(seconds * 1000) * 1000, 1_000_000))
        if not _select(0, *sets, timeout):
            return []
        ready: dict[int, int] = {}
        for found, (_wanted, reported) in zip(sets, _SETS, strict=True):
            for descriptor in found[1 : found[0] + 1]:
                ready[descriptor] = ready.get(descriptor, 0) | reported
        if len(ready) > limit:
            ready = {number: ready[number] for number in islice(filter(ready.get, self._wanted), limit)}
            for descriptor in ready:  # to the end of the order, so that the others come first next time
                self._wanted[descriptor] = self._wanted.pop(descriptor)
        return list(ready.items())

    def _make_set(self, event: int) -> ctypes.Array[ctypes.c_size_t]:
        """Return an `fd_set` of the sockets watched for `event`: a word-sized count followed by the sockets."""
        sockets = [descriptor for descriptor, events in self._wanted.items() if events & event]
        return (ctypes.c_size_t * (len(sockets) + 1))(len(sockets), *sockets)
