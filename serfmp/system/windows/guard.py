"""Kills child processes when their parent dies, using a Windows job object.

The kernel kills the job's processes when its last handle closes.
"""

from __future__ import annotations

import sys
from contextlib import suppress

from serfmp.system.windows import jobs

assert sys.platform == "win32"


class Guard:
    """Kills the registered processes when this process dies. The job object is created when the first pid is added."""

    def __init__(self) -> None:
        self._job: jobs.Job | None = None

    def add(self, pid: int) -> None:
        """Have process `pid` and its descendants killed when the calling process dies."""
        with suppress(OSError):  # it has exited already
            self._job = self._job or jobs.Job()
            self._job.assign(pid)

    def remove(self, pid: int) -> None:
        """Do nothing: an exited process leaves the job object automatically, so it needs no unregistering."""

    def check(self) -> None:
        """Do nothing: unlike the POSIX guard process, a job object cannot die, so it never needs restarting."""
