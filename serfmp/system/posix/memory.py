"""Shared memory on POSIX systems: an anonymous in-memory file.

On Linux that is a memfd. Python has `os.memfd_create` only if the host that built it had the function, so the C library
is the fallback. Other systems use `shm_open`, whose objects macOS cannot resize. The last resort is a temporary file
that is removed immediately.

The limit of file size (`ulimit -f`) also applies to these files, but only when they grow, and not to their mappings.
"""

from __future__ import annotations

import importlib
import mmap
import os
import resource
import sys
from contextlib import suppress
from typing import Final

from serfmp.system import BACK_END, libc

assert sys.platform != "win32"

_MFD_CLOEXEC: Final = 1
_TMPFS: Final = "/dev/shm"  # noqa: S108  files in it get no name


def allowed_size(wanted: int) -> int:
    """Return `wanted` bytes, or the hard limit of file size if that is lower."""
    hard = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
    return wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)


def create(name: str, size: int) -> int:
    """Create an anonymous shared memory file of `size` bytes, and return its descriptor.

    `name` appears in lists of open files.
    """
    descriptor = _open_anonymous(f"serfmp-{name}")
    try:
        _grow(descriptor, size)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def attach(descriptor: int) -> mmap.mmap:
    """Map a whole shared memory file. The size is explicit, because `mmap` detects it only for regular files."""
    mapping = mmap.mmap(descriptor, os.fstat(descriptor).st_size)
    if sys.platform == "linux":
        with suppress(OSError, AttributeError):  # a core dump would allocate all pages, and they outlive the process
            mapping.madvise(mmap.MADV_DONTDUMP)
    return mapping


def _open_anonymous(name: str) -> int:
    if sys.platform == "linux" and BACK_END == "linux":
        with suppress(AttributeError, OSError):
            return os.memfd_create(name, _MFD_CLOEXEC)
        descriptor = libc.call("memfd_create", name.encode(), _MFD_CLOEXEC)
        if descriptor is not None and descriptor >= 0:
            return descriptor
    else:
        with suppress(ImportError, OSError):
            # The module behind `multiprocessing.shared_memory`, which would start a process that tracks the name.
            library = importlib.import_module("_posixshmem")
            path = f"/serfmp-{os.urandom(8).hex()}"  # macOS allows 31 characters
            opened: int = library.shm_open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
            library.shm_unlink(path)
            return opened
    import tempfile

    with tempfile.TemporaryFile(prefix=name, dir=_TMPFS if os.access(_TMPFS, os.W_OK) else None) as file:
        return os.dup(file.fileno())


def _grow(descriptor: int, size: int) -> None:
    """Set the size of a shared memory file, temporarily lifting the soft file size limit, which is meant for disks."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    if soft == hard:
        os.ftruncate(descriptor, size)
        return
    resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
    try:
        os.ftruncate(descriptor, size)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
