"""Open files of this process: their limit, their buffers and their locks."""

from __future__ import annotations

import fcntl
import os
import resource
import struct
import termios
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike


def allow_descriptors(wanted: int) -> int:
    """Raise the soft limit of open files to `wanted`, if the hard limit allows it. Return the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return allowed


def close_all_except(kept: set[int]) -> None:
    """Close all other descriptors. Of those kept, only the standard ones are inherited by programs."""
    for entry in os.listdir("/proc/self/fd"):  # noqa: PTH208  names of descriptors, not paths
        if int(entry) not in kept:
            with suppress(OSError):  # that of the list itself
                os.close(int(entry))
    for number in kept - {0, 1, 2}:
        os.set_inheritable(number, False)


def unread_bytes(pipe: int) -> int:
    """Return how many bytes wait in a pipe."""
    return int(struct.unpack("i", fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)))[0])


def unsent_bytes(sock: FileDescriptorLike) -> int:
    """Return how many bytes of a socket's send buffer are in use, or 0 if the system does not show it."""
    try:
        return int(struct.unpack("i", fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)))[0])
    except OSError:
        return 0


def lock_for_process(file: FileDescriptorLike) -> None:
    """Lock a file that is open for writing. Raise OSError if another process holds the lock.

    Forked children do not inherit the lock. It ends when this process closes any descriptor of the file.
    """
    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
