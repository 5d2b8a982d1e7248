"""Files in memory without a name: memory that processes share, and secrets for libraries that read only files.

Such a file is a memfd. Python has `os.memfd_create` only if the host that built it had the function, so the C library
is asked next. Where that or the kernel lacks it, too, the file is a temporary one that is removed at once.

The limit of file size (`ulimit -f`) also applies to these files, but only when they grow, and not to their mappings.
"""

from __future__ import annotations

import mmap
import os
import resource
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from serfmp.system import libc

if TYPE_CHECKING:
    from collections.abc import Iterator

_MFD_CLOEXEC: Final = 1
_TMPFS: Final = "/dev/shm"  # noqa: S108  files in it get no name


def allowed_size(wanted: int) -> int:
    """Return `wanted` bytes, or the hard limit of file size if that is lower."""
    hard = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
    return wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)


def create(name: str, size: int) -> int:
    """Create a file of `size` zero bytes, of which only written pages take memory. Return its descriptor.

    `name` appears in lists of open files. Raise OSError, also if `size` is above `allowed_size`.
    """
    descriptor = _open_anonymous(f"serfmp-{name}")
    try:
        _grow(descriptor, size)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def attach(descriptor: int) -> mmap.mmap:
    """Map the whole file for reading and writing."""
    return mmap.mmap(descriptor, 0)


def erase(descriptor: int) -> None:
    """Set all bytes to zero, and free their memory. No process may use a mapping of the file meanwhile."""
    size = os.fstat(descriptor).st_size
    os.ftruncate(descriptor, 0)
    _grow(descriptor, size)


def release(mapping: mmap.mmap, start: int, size: int) -> None:
    """Free the memory of all whole pages in this range, if the system can. Its content is undefined afterwards."""
    first = start + -start % mmap.PAGESIZE
    length = (start + size - first) // mmap.PAGESIZE * mmap.PAGESIZE
    if length > 0:
        with suppress(OSError, AttributeError):  # gVisor and some file systems lack it
            mapping.madvise(mmap.MADV_REMOVE, first, length)


@contextmanager
def readable_path(name: str, data: bytes) -> Iterator[str]:
    """Yield a path from which this process can read `data`, and which no directory lists. Raise OSError."""
    descriptor = create(name, len(data))
    try:
        if data:
            with attach(descriptor) as mapping:
                mapping[:] = data
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def _open_anonymous(name: str) -> int:
    with suppress(AttributeError, OSError):
        return os.memfd_create(name, _MFD_CLOEXEC)
    descriptor = libc.call("memfd_create", name.encode(), _MFD_CLOEXEC)
    if descriptor is not None and descriptor >= 0:
        return descriptor
    import tempfile

    with tempfile.TemporaryFile(prefix=name, dir=_TMPFS if os.access(_TMPFS, os.W_OK) else None) as file:
        return os.dup(file.fileno())


def _grow(descriptor: int, size: int) -> None:
    """Set the size of a file. The soft limit of file size is meant for disks, so it does not apply."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    if soft == hard:
        os.ftruncate(descriptor, size)
        return
    resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
    try:
        os.ftruncate(descriptor, size)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
