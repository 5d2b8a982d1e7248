"""Shared memory, and private paths for passing secrets to libraries that can only read files.

    allowed_size(wanted) -> int       `wanted` bytes, or fewer if a limit of this process demands it
    create(name, size) -> descriptor  zero-filled, and only written pages take memory; raises OSError
    attach(descriptor) -> mmap        all of it, for reading and writing, in whole pages on some systems

The memory exists until its creator and all processes that have inherited the descriptor have exited.
"""

from __future__ import annotations

import mmap
import os
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

from serfmp.system import BACK_END

if sys.platform == "win32":
    from serfmp.system.windows.memory import allowed_size, attach, create
else:
    from serfmp.system.posix.memory import allowed_size, attach, create

from collections.abc import Iterator

__all__ = ["allowed_size", "attach", "create", "readable_path", "release"]


def release(mapping: mmap.mmap, start: int, size: int) -> None:
    """Free the memory of all whole pages in this range, if the system can. Its content is undefined afterwards."""
    first = start + -start % mmap.PAGESIZE
    length = (start + size - first) // mmap.PAGESIZE * mmap.PAGESIZE
    if sys.platform == "linux" and BACK_END == "linux" and length > 0:
        with suppress(OSError, AttributeError):  # gVisor and some file systems lack it
            mapping.madvise(mmap.MADV_REMOVE, first, length)


@contextmanager
def readable_path(name: str, data: bytes) -> Iterator[str]:
    """Yield a temporary path from which this process, but no other user, can read `data`. Raise OSError on failure."""
    if BACK_END == "linux":
        descriptor = create(name, len(data))
        try:
            if data:
                with attach(descriptor) as mapping:
                    mapping[:] = data
            yield f"/proc/self/fd/{descriptor}"
        finally:
            os.close(descriptor)
    else:
        # On macOS, all readers of a descriptor's path share one offset.
        import tempfile

        with tempfile.TemporaryDirectory(prefix="serfmp-") as directory:
            Path(directory, name).write_bytes(data)
            yield str(Path(directory, name))
