"""Shared memory on Windows: a mapping with a random name, backed by the paging file.

The "descriptor" is just a negative integer from which the mapping's name and size are computed. Only processes of the
same user and administrators may open the mapping. Its whole size counts toward the host's commit limit.
"""

from __future__ import annotations

import _winapi
import errno
import mmap
import os
import sys
from typing import Final

assert sys.platform == "win32"

_SIZES: Final = 1 << 16
"""A descriptor encodes its mapping's page count as `descriptor % _SIZES`. This limits mappings to 256 MiB."""


def allowed_size(wanted: int) -> int:
    """Return `wanted` bytes, capped at the maximum size of a mapping."""
    return min(wanted, (_SIZES - 1) * mmap.PAGESIZE)


def create(_name: str, size: int, /) -> int:
    """Return the descriptor of a new mapping, whose handle stays open until this process exits."""
    if size != allowed_size(size):
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
    pages = (size + mmap.PAGESIZE - 1) // mmap.PAGESIZE
    descriptor = pages - (1 + int.from_bytes(os.urandom(6)) // 4) * _SIZES  # fits into 64 bits
    size = pages * mmap.PAGESIZE
    _winapi.CreateFileMapping(_winapi.INVALID_HANDLE_VALUE, 0, _winapi.PAGE_READWRITE, 0, size, f"serfmp{descriptor}")
    return descriptor


def attach(descriptor: int) -> mmap.mmap:
    """Map the whole shared memory region that `descriptor` identifies."""
    return mmap.mmap(-1, descriptor % _SIZES * mmap.PAGESIZE, f"serfmp{descriptor}")
