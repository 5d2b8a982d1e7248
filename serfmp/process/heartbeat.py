"""Shared memory page on which the event loops of all child processes record their heartbeats.

The supervisor creates the page, and all processes map it. Each child has a slot of 64 bytes (a cache line), which its
event loop updates in every iteration. No other thread does, so a recent time means that the loop runs. The last slot
holds the agent-wide values `phase` and `monitored_until`.

All times are in seconds of the monotonic clock.
"""

from __future__ import annotations

import struct
import time
from typing import Final, NamedTuple

from serfmp.system import memory

_SLOT: Final = struct.Struct("<dQd")
_TIME: Final = struct.Struct("<d")
SLOT_SIZE: Final = 64
SLOTS: Final = 128
"""Number of heartbeat records, enough for 64 workers, the other processes, and agent-wide values."""

STALE_AFTER: Final = 2.0
"""Seconds without a heartbeat after which an event loop may be stuck. Idle loops beat once a second."""

RUNNING_ITERATIONS: Final = 3
"""Number of heartbeats that prove a loop is running: one at process start, and one in each of two iterations."""

_PHASE: Final = (SLOTS - 1) * SLOT_SIZE
_MONITORED_UNTIL: Final = _PHASE + _TIME.size


class Stamp(NamedTuple):
    """The most recent heartbeat of one process's event loop."""

    when: float
    """Time of the last poll for input; 0.0 if there was none yet."""
    iterations: int
    cpu_time: float
    """CPU seconds used by the main thread on Linux, or by the process elsewhere. May be up to `CPU_TIME_AGE` old."""


def create() -> int:
    """Create the shared memory for heartbeats, and return its descriptor."""
    descriptor = memory.create("heartbeat", SLOT_SIZE * SLOTS)
    with memory.attach(descriptor) as page:
        _TIME.pack_into(page, _PHASE, time.monotonic())
    return descriptor


class HeartbeatPage:
    """One process's mapping of the shared memory in which each event loop records heartbeats in its own slot."""

    def __init__(self, descriptor: int) -> None:
        self._page = memory.attach(descriptor)

    @property
    def phase(self) -> float:
        """The common reference time to which all of the agent's event loops align their periodic calls."""
        return float(_TIME.unpack_from(self._page, _PHASE)[0])

    @property
    def monitored_until(self) -> float:
        """The monotonic time until which monitoring clients are assumed to be connected. Set by the rpc process."""
        return float(_TIME.unpack_from(self._page, _MONITORED_UNTIL)[0])

    @monitored_until.setter
    def monitored_until(self, until: float) -> None:
        _TIME.pack_into(self._page, _MONITORED_UNTIL, until)

    def stamp(self, slot: int, now: float, iterations: int, cpu_time: float) -> None:
        """Record a heartbeat for the process at index `slot`; see `Stamp`."""
        _SLOT.pack_into(self._page, slot * SLOT_SIZE, now, iterations, cpu_time)

    def read(self, slot: int) -> Stamp:
        """Return the latest heartbeat of the process at index `slot`."""
        return Stamp._make(_SLOT.unpack_from(self._page, slot * SLOT_SIZE))

    def clear(self, slot: int) -> None:
        """Erase the heartbeat at index `slot` before a new process uses it."""
        _SLOT.pack_into(self._page, slot * SLOT_SIZE, 0.0, 0, 0.0)
