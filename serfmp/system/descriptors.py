"""The limit of open files of this process. Windows has none for sockets."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike


def allow_descriptors(wanted: int) -> int:
    """Raise the soft limit to `wanted`, as far as the system allows. Return the old limit, or 0 if it stays."""
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        if soft != resource.RLIM_INFINITY and soft < allowed:
            with suppress(OSError, ValueError):  # macOS has a further limit, kern.maxfilesperproc
                resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
                return soft
    return 0


# --- until their users have moved ---

if sys.platform != "win32":
    import fcntl

    def lock_for_process(file: FileDescriptorLike) -> None:
        """Lock a file that is open for writing. Raise OSError if another process holds the lock.

        Forked children do not inherit the lock. It ends when this process closes any descriptor of the file.
        """
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
