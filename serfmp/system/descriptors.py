"""Manages this process's open file limit. Windows has no such limit for sockets."""

from __future__ import annotations

import sys
from contextlib import suppress


def allow_descriptors(wanted: int) -> int:
    """Raise the soft limit on open files toward `wanted`. Return the old limit, or 0 if it is unchanged."""
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        if soft != resource.RLIM_INFINITY and soft < allowed:
            with suppress(OSError, ValueError):  # macOS has a further limit, kern.maxfilesperproc
                resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
                return soft
    return 0
