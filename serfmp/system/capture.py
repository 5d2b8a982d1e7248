"""Runs a shell command to completion, with limits on time and output. It blocks, and any thread may use it.

The outputs go to files, so a process that the command leaves behind cannot keep the caller waiting.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from typing import IO, Final, NamedTuple

from serfmp.system.paths import temporary_base
from serfmp.system.process_tree import list_tree
from serfmp.system.survivors import Survivors

POLL_S: Final = 0.01
"""Polling interval in seconds while waiting for the command to exit."""

GRACE_S: Final = 0.5
"""Seconds between sending SIGTERM and SIGKILL to a command that timed out.

SIGTERM comes first because `sudo` cannot forward SIGKILL to its child.
"""

FLOOD_GRACE_S: Final = 0.05
"""Seconds between SIGTERM and SIGKILL for a command that has printed too much and may be filling the disk."""


class Captured(NamedTuple):
    """The exit status and output of a command."""

    code: int | None
    """The exit code, or the negated signal number. None if the command was killed for exceeding a limit."""
    output: bytes
    errors: bytes
    """Captured stderr. Like stdout, it is cut one byte past the size limit, so callers can detect truncation."""


def capture(
    line: str, seconds: float, size_limit: int, directory: str = "", survivors: Survivors | None = None
) -> Captured:
    """Run a command, then kill any processes that it left behind. Raise OSError if it cannot start.

    On Windows, processes are killed only if the command itself is still running. `directory` holds the temporary output
    files. If the command exceeds a limit, its processes are recorded in `survivors`.
    """
    deadline = time.monotonic() + seconds
    with (
        tempfile.TemporaryFile(dir=directory or temporary_base()) as output,
        tempfile.TemporaryFile(dir=directory or temporary_base()) as errors,
        _start(line, output, errors) as process,
    ):
        try:
            while (code := process.poll()) is None and time.monotonic() < deadline:
                if any(os.fstat(file.fileno()).st_size > size_limit for file in (output, errors)):
                    break
                time.sleep(POLL_S)
            if code is None:
                if survivors is not None:
                    survivors.add(list_tree(process.pid))
                _stop(process, FLOOD_GRACE_S if time.monotonic() < deadline else GRACE_S)
        finally:
            _kill(process)
        output.seek(0)
        errors.seek(0)
        return Captured(code, output.read(size_limit + 1), errors.read(size_limit + 1))


if sys.platform == "win32":

    def _start(line: str, output: IO[bytes], errors: IO[bytes]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(line, shell=True, stdin=subprocess.DEVNULL, stdout=output, stderr=errors)  # noqa: S602

    def _stop(_process: subprocess.Popen[bytes], _grace: float, /) -> None:
        """Skip the graceful stop before the kill: Windows cannot ask a process to exit."""

    def _kill(process: subprocess.Popen[bytes]) -> None:
        import psutil

        if process.poll() is None:
            for pid in list_tree(process.pid)[1:]:
                with suppress(psutil.Error):
                    psutil.Process(pid).kill()
            process.kill()

else:
    from serfmp.system.commands import SHELL
    from serfmp.system.posix.scripts import Group, own_nice

    _GUARDED: Final = 'exec 3<&0 </dev/null; ( (trap "" TERM; read _ <&3; kill -s KILL 0) & ); exec "$0" -c "$1" 3<&-'
    """Runs a command beside a guard, which kills its process group when standard input ends. So the command does not
    outlive this process, even if that is killed."""

    def _start(line: str, output: IO[bytes], errors: IO[bytes]) -> subprocess.Popen[bytes]:
        words = [SHELL, "-c", _GUARDED, SHELL, line]
        process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=output, stderr=errors, process_group=0)
        # The caller may run before other processes to answer probes. The command must not.
        Group(process.pid).add_nice(max(0, -own_nice()))
        return process

    def _stop(process: subprocess.Popen[bytes], grace: float, /) -> None:
        group = Group(process.pid)  # it remembers the process groups whose parents exit at SIGTERM
        group.terminate()
        time.sleep(grace)
        group.kill()

    def _kill(process: subprocess.Popen[bytes]) -> None:
        Group(process.pid).kill()
