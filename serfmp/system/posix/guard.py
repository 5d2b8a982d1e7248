"""A guard on POSIX systems: a shell that reads pids from a pipe, and kills them when the pipe ends.

It must be a process: no thread runs in a process that is stopped, or whose interpreter is stuck in C code. The shell
has a session of its own, so signals to the agent's process group do not reach it.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from serfmp.system import BACK_END

if TYPE_CHECKING:
    from subprocess import Popen

assert sys.platform != "win32"

_PROGRAM: Final = """\
all=" $* "
while read -r change pid; do
  if [ "$change" = + ]; then all="$all$pid "; else all="${all%% $pid *} ${all#* $pid }"; fi
done
kill -s KILL -- $all"""


class Guard:
    """Starts its shell with the first pid."""

    def __init__(self) -> None:
        self._pids: set[int] = set()
        self._shell: Popen[bytes] | None = None

    def add(self, pid: int) -> None:
        """Kill this process, or the group `-pid`, when this process dies."""
        if BACK_END != "linux" and pid not in self._pids:
            self._pids.add(pid)
            self._send(b"+ %d\n" % pid)

    def remove(self, pid: int) -> None:
        """Forget a process or group, before another one gets its number."""
        if pid in self._pids:
            self._pids.remove(pid)
            self._send(b"- %d\n" % pid)

    def check(self) -> None:
        """Start a shell if none runs."""
        if self._shell is not None and self._shell.poll() is not None:
            self._close_pipe()
        if self._shell is None and self._pids:
            import subprocess

            command = ["/bin/sh", "-c", _PROGRAM, "serfmp: guard", *map(str, self._pids)]
            null = subprocess.DEVNULL
            with suppress(OSError):  # the next check tries again
                self._shell = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=null, stderr=null, cwd="/", env={}, start_new_session=True
                )

    def close(self) -> None:
        """Kill the remaining processes."""
        self._pids.clear()
        self._close_pipe()

    def _send(self, line: bytes) -> None:
        if self._shell is not None and self._shell.stdin is not None:
            pipe = self._shell.stdin.fileno()
            try:
                os.set_blocking(pipe, False)
                os.write(pipe, line)
            except OSError:  # the shell was killed or stopped
                self._shell.kill()
                self._close_pipe()
            else:
                return
        self.check()

    def _close_pipe(self) -> None:
        if self._shell is not None and self._shell.stdin is not None:
            self._shell.stdin.close()
        self._shell = None
