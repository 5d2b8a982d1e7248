"""The POSIX guard: a shell that reads pids from a pipe, and kills those processes when the pipe closes.

A watchdog thread inside each child would not work, because threads cannot run while the child is suspended or stuck in
C code. The shell has a session of its own, so signals to the agent's process group do not reach it. After killing any
processes, it execs Python to kill their scripts, because a shell cannot find the members of a session.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from serfmp.system import BACK_END
from serfmp.system.children import interpreter_command
from serfmp.system.orphans import end_orphans

if TYPE_CHECKING:
    from subprocess import Popen

assert sys.platform != "win32"

_PROGRAM: Final = """\
all=" $1 "; shift
while read -r change pid; do
  if [ "$change" = + ]; then all="$all$pid "; else all="${all%% $pid *} ${all#* $pid }"; fi
done
case $all in *[0-9]*) kill -s KILL $all; exec "$@" $all; esac"""
"""A shell script that kills the tracked processes when its stdin closes.

`$1` lists the initial pids. The remaining arguments are a command to run afterwards.
"""


class Guard:
    """Kills the registered processes when this process dies. The guard shell starts when the first pid is added."""

    def __init__(self) -> None:
        self._pids: set[int] = set()
        self._shell: Popen[bytes] | None = None

    def add(self, pid: int) -> None:
        """Have process `pid` and its scripts killed when the calling process dies. Does nothing on Linux."""
        if BACK_END != "linux" and pid not in self._pids:
            self._pids.add(pid)
            self._send(b"+ %d\n" % pid)

    def remove(self, pid: int) -> None:
        """Unregister a process, before its pid is reused."""
        if pid in self._pids:
            self._pids.remove(pid)
            self._send(b"- %d\n" % pid)

    def check(self) -> None:
        """Start or restart the watchdog shell that kills the registered processes when this process dies."""
        if self._shell is not None and self._shell.poll() is not None:
            self._close_pipe()
        if self._shell is None and self._pids:
            import subprocess

            pids = " ".join(map(str, self._pids))
            command = ["/bin/sh", "-c", _PROGRAM, "serfmp-guard", pids, *interpreter_command(__name__, 0)]
            null = subprocess.DEVNULL
            with suppress(OSError):  # the next check tries again
                self._shell = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=null, stderr=null, start_new_session=True
                )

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


def run(_argument: int) -> int:
    """Kill the scripts of the processes whose pids are in `sys.argv[4:]`."""
    for pid in sys.argv[4:]:
        end_orphans((), int(pid))
    return 0
