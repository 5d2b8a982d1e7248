"""Finds a command's subprocesses, even those that `timeout(1)` or `set -m` moved to another process group.

A process belongs to a command if it descends from a member of the command's groups, and stays in their session. Daemons
start their own sessions, so they are excluded. A process that has left the group and has also lost its parent cannot be
traced.

On Linux the search starts at the children of this process, so the other processes of the host cost nothing. A worker is
a subreaper, which makes orphans its children. Without procfs, all processes of the host are examined.
"""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from serfmp.system import BACK_END, process_tree

assert sys.platform != "win32"


def list_descendants(groups: Collection[int], members: Collection[int] = ()) -> dict[int, int]:
    """Map pid to process group ID, for the members of these process groups and their descendants.

    `members` are the processes of the groups, if the caller knows them.
    """
    if not process_tree.IS_CHEAP:
        children = _map_children(groups)
        return _walk(groups, [pid for pids in children.values() for pid in pids], lambda pid: children.get(pid, ()))
    with suppress(OSError):
        return _walk(groups, members or process_tree.list_children(os.getpid()), process_tree.list_children)
    return {}


def list_session(session: int) -> dict[int, int]:
    """Map pid to process group ID, for each process in a session."""
    found = {}
    for pid in list_pids():
        with suppress(OSError):
            if os.getsid(pid) == session:
                found[pid] = os.getpgid(pid)
    return found


def list_pids() -> list[int]:
    """Return the pids of all processes; none if they cannot be listed."""
    with suppress(OSError):
        if BACK_END == "linux":
            return [int(entry) for entry in os.listdir("/proc") if entry.isdecimal()]  # noqa: PTH208  names, not paths
        import psutil

        return [pid for pid in psutil.pids() if pid]  # to system calls, 0 means this process
    return []


def _walk(
    groups: Collection[int], candidates: Iterable[int], list_children: Callable[[int], Iterable[int]]
) -> dict[int, int]:
    """Return the candidates that are in `groups`, and their descendants in the same session."""
    pending: list[tuple[int, int]] = []
    for pid in candidates:
        with suppress(OSError):
            if os.getpgid(pid) in groups:
                pending.append((pid, os.getsid(pid)))
    found: dict[int, int] = {}
    for pid, session in pending:  # it grows meanwhile
        with suppress(OSError):
            if pid not in found and os.getsid(pid) == session:
                found[pid] = os.getpgid(pid)
                pending += [(child, session) for child in list_children(pid)]
    return found


def _map_children(groups: Collection[int]) -> dict[int, list[int]]:
    """Map parent pids to child pids, for every session that contains one of these process groups."""
    import psutil

    places = {}
    for pid in list_pids():
        with suppress(OSError):
            places[pid] = os.getpgid(pid), os.getsid(pid)
    sessions = {session for group, session in places.values() if group in groups}
    children = defaultdict(list)
    for pid, (_, session) in places.items():
        if session in sessions:
            with suppress(psutil.Error, OSError):
                children[psutil.Process(pid).ppid()].append(pid)
    return children
