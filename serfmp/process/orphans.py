"""Ends the scripts of a worker that has died.

The supervisor is a subreaper: when a worker dies, its children become children of the supervisor. Those in the agent's
session are handler scripts, whose process groups are killed before the next worker starts. A daemon that a handler has
started has a session of its own, and keeps running.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress

from serfmp.system.children import list_children


def end_orphans(known: set[int]) -> int:
    """Kill the process groups of all children in our session, except those of `known` children.

    Return the number of groups. Raise OSError if the processes cannot be listed.
    """
    own_session, own_group = os.getsid(0), os.getpgid(0)
    groups: set[int] = set()
    for pid in list_children():
        with suppress(ProcessLookupError):
            group = os.getpgid(pid)
            is_script = os.getsid(pid) == own_session and group != own_group
            if is_script and pid not in known:
                groups.add(group)
    for group in groups:
        with suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)
    return len(groups)


def reap_orphans(known: set[int]) -> None:
    """Reap ended children, except those of `known`, which are reaped elsewhere."""
    while True:
        try:
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return
        if ended is None or ended.si_pid in known:
            return
        os.waitpid(ended.si_pid, os.WNOHANG)
