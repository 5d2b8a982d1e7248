"""Lists the children of a process.

Linux lists each thread's children in /proc, which is fast. Systems without these lists require a scan of all processes.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from serfmp.system import BACK_END

IS_CHEAP: Final = BACK_END == "linux" and os.path.exists("/proc/thread-self/children")  # noqa: PTH110  no pathlib
"""Whether the kernel lists a process's children, so that `list_children` can avoid scanning all processes."""

_GONE_OR_HIDDEN: Final = (FileNotFoundError, ProcessLookupError, PermissionError)


def list_children(pid: int) -> list[int]:
    """Return the pids of a process's children, including zombies. Raise OSError if file descriptors run out."""
    if not IS_CHEAP:
        import psutil

        with suppress(psutil.Error):
            return [child.pid for child in psutil.Process(pid).children()]
        return []
    children: list[int] = []
    with suppress(*_GONE_OR_HIDDEN):
        for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208  names, not paths
            path = f"/proc/{pid}/task/{thread}/children"
            with suppress(*_GONE_OR_HIDDEN), open(path, "rb", buffering=0) as file:  # noqa: PTH123  faster
                children += map(int, file.read().split())
    return children


def list_tree(*roots: int) -> list[int]:
    """Return these processes and their descendants, as far as they can be listed. Parents come first."""
    pids = list(dict.fromkeys(roots))
    seen = set(pids)
    for pid in pids:  # it grows meanwhile
        with suppress(OSError):
            children = [child for child in list_children(pid) if child not in seen]
            seen.update(children)
            pids += children
    return pids
