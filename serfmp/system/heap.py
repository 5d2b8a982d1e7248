"""Frees the garbage of a process that has grown, and returns free memory to the operating system.

Python's collector counts objects rather than bytes. A few reference cycles that hold large buffers never trigger it,
and a cycle that was in use for a while waits for a full collection, which is rare. `GarbageCollector` adds a limit in
bytes. It does not simply collect on a timer, because a collection writes to pages that a forked process still shares.
"""

from __future__ import annotations

import gc
import os
import sys
from typing import Final

from serfmp.system import BACK_END, libc

COLLECT_PERIOD: Final = 10.0
"""Seconds between calls of `GarbageCollector.collect_if_grown` in the agent's event loops."""

COLLECT_GROWTH: Final = 4 * 1024 * 1024
"""Minimum growth in bytes that triggers a collection. The processes of a plain agent grow less when they start."""

COLLECT_SHARE: Final = 0.25
"""Minimum growth as a share of the process's size. A larger heap takes longer to collect, so that must be rarer."""

BLOCK_SIZE: Final = 64
"""Bytes that a small object is assumed to take. Python reports only their number."""


class GarbageCollector:
    """Runs a full garbage collection when this process has grown since the previous one.

    It watches two sizes. Resident memory shows large objects, but it cannot fall while a few survivors keep Python's
    arenas in use, so garbage of small objects would raise its limit again and again. Their number does fall.
    A size that falls and rises again between collections, as with a cache, triggers none.
    """

    def __init__(self) -> None:
        self._sizes = _read_sizes()

    def collect_if_grown(self) -> None:
        """Collect garbage if the process has grown, unless the program has disabled Python's collector."""
        pairs = zip(self._sizes, _read_sizes(), strict=True)
        has_grown = any(new - old >= max(COLLECT_GROWTH, COLLECT_SHARE * old) for old, new in pairs)
        if has_grown and gc.isenabled():
            if gc.collect():
                trim_heap()  # otherwise the freed memory would count as in use
            self._sizes = _read_sizes()


def _read_sizes() -> tuple[int, int]:
    return _read_resident_size(), sys.getallocatedblocks() * BLOCK_SIZE


def _read_resident_size() -> int:
    """Return the resident memory of this process in bytes. Only on Linux: elsewhere, psutil would cost each process.

    Mapped files and shared memory do not count. They hold no garbage, and they grow after a fork, because the child's
    page table starts without them.
    """
    if sys.platform == "linux" and BACK_END == "linux":
        try:
            with open("/proc/self/statm", "rb", buffering=0) as file:  # noqa: PTH123  pathlib takes 0.7 MB
                _total, resident, shared = map(int, file.read().split()[:3])
        except (OSError, ValueError):
            return 0
        return (resident - shared) * os.sysconf("SC_PAGE_SIZE")
    return 0


def trim_heap() -> None:
    """Release free heap pages to the operating system (glibc only). Takes about 1 ms for roughly 10 MB."""
    libc.call("malloc_trim", 0)
