"""Kills the scripts of a dead worker before the next worker starts.

- Linux: worker and supervisor are subreapers. The supervisor therefore adopts a dead worker's children, and kills the
  ones that are still in the agent's session.
- POSIX: each worker is a session leader, so its scripts are the processes with that session ID. The kernel does not use
  the worker's pid again while that session has a process. Recording script pids instead would miss a script started
  just before the crash.
- Windows: the job objects of scripts kill their processes when the worker's handles are closed.

A daemon that a handler has started has a session of its own, and keeps running.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Collection
from contextlib import suppress

from serfmp.system import BACK_END
from serfmp.system.children import become_subreaper
from serfmp.system.host import read_state
from serfmp.system.process_tree import list_children

if sys.platform == "win32":

    def claim_scripts() -> None:
        """Do nothing: Windows needs no setup to find orphaned scripts, because job objects kill them."""

    def end_orphans(_known: Collection[int], _worker: int, /) -> int:
        """Do nothing and return 0: on Windows, job objects already kill a dead worker's scripts."""
        return 0

    def reap_orphans(_known: Collection[int], /) -> None:
        """Do nothing: Windows has no zombie processes to reap."""

else:
    from serfmp.system.posix.descendants import list_descendants

    def claim_scripts() -> None:
        """Prepare this process, so that `end_orphans` finds the scripts that it starts."""
        if BACK_END == "linux":
            become_subreaper()
        elif os.getsid(0) != os.getpid():
            os.setsid()

    def end_orphans(known: Collection[int], worker: int, /) -> int:
        """Kill the process groups of the scripts of `worker`, which has died or is this process. Return their number.

        `known` are the other children of this process. Raise OSError if the processes cannot be listed.
        """
        if BACK_END == "linux":
            session, candidates = os.getsid(0), [pid for pid in list_children(os.getpid()) if read_state(pid) != "Z"]
        else:
            import psutil

            session, candidates = worker, psutil.pids()
        groups: set[int] = set()
        for pid in candidates:
            with suppress(ProcessLookupError, PermissionError):
                if pid and pid not in known and os.getsid(pid) == session:
                    groups.add(os.getpgid(pid))
        groups.discard(os.getpgid(0))
        # A step under `timeout` has a group of its own, and is no child of this process while its script lives.
        below = list_descendants(groups).values() if BACK_END == "linux" else ()
        for group in [*groups, *{*below} - groups - {os.getpgid(0)}]:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, signal.SIGKILL)
        return len(groups)

    def reap_orphans(known: Collection[int], /) -> None:
        """Reap exited children, except those in `known`, which are reaped elsewhere."""
        if sys.platform == "linux" and BACK_END == "linux":
            with suppress(ChildProcessError):
                while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                    if ended.si_pid in known:
                        return
                    os.waitpid(ended.si_pid, os.WNOHANG)
        else:
            import psutil  # Python has no `waitid` on macOS before 3.13

            for pid in set(psutil.pids()).difference(known, {0}):
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)
