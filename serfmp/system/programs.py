"""Finds the subprocesses that one call of a Python handler started, among all those of its handler process (host).

Most subprocesses share the host's process group, so they are told apart by start time. Descendants belong to the same
call as their parent. For example, if an earlier call started a server, the server's new children still belong to that
earlier call. The fork server and the resource tracker of `multiprocessing` serve all calls, so they count as part of
the host.

Windows has no signal that asks a program to end. There, `terminate_handler_process` kills the handler process with all
its subprocesses, and `list_programs` returns an empty list.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from serfmp.system import BACK_END
from serfmp.system.host import read_stat

if TYPE_CHECKING:
    from serfmp.system.scripts import Group

Moment = tuple[float, int]
"""A sortable (start time, pid) pair. Linux records process starts in 10 ms ticks, so the pid breaks ties."""

Reading = tuple[float, bytes]
"""A raw `StartClock` sample: the time and, on Linux, the text of `/proc/loadavg`, which ends with the newest pid."""

_SERVERS: Final = (b"from multiprocessing.forkserver import ", b"from multiprocessing.resource_tracker import ")
"""Parts of the command lines of the processes that `multiprocessing` starts on first use, and keeps."""


class Program(NamedTuple):
    """A running process."""

    pid: int
    origin: Moment
    """The start time of this process's oldest ancestor below the handler process (possibly itself)."""
    group: int
    is_worker: bool = False
    """Whether `multiprocessing` started that ancestor with the spawn or forkserver method."""


class _Process(NamedTuple):
    parent: int
    start: float


class StartClock:
    """Reads the clock that the operating system uses for process start times. On Linux, it keeps a file open."""

    def __init__(self) -> None:
        self._loads = -1
        if sys.platform == "linux" and BACK_END == "linux":
            with suppress(OSError):
                self._loads = os.open("/proc/loadavg", os.O_RDONLY)

    def read(self) -> Reading:
        """Return a raw clock reading. This runs for every handler call, so parsing is deferred to `to_moment`."""
        if sys.platform == "linux" and BACK_END == "linux":
            try:
                loads = os.pread(self._loads, 128, 0)
            except OSError:
                loads = b""
            return time.clock_gettime(time.CLOCK_BOOTTIME), loads
        else:  # noqa: RET505  mypy skips only branches
            return time.time(), b""


def to_moment(reading: Reading) -> Moment:
    """Convert a clock reading to a value that can be compared with process start times (`Program.origin`).

    Processes started after the reading compare greater.
    """
    seconds, loads = reading
    last_pid = loads.rpartition(b" ")[2].strip()
    if sys.platform == "linux" and BACK_END == "linux":
        seconds = int(seconds * os.sysconf("SC_CLK_TCK"))
    return seconds, int(last_pid) if last_pid.isdigit() else 0


if sys.platform == "win32":

    def list_programs(_host: Group, _known: Iterable[Program] = (), /) -> list[Program]:
        """Return an empty list: a handler's subprocesses are not tracked individually on Windows."""
        return []

    def is_running(_program: Program, /) -> bool:
        """Return False: a handler's subprocesses are not tracked individually on Windows."""
        return False

    def terminate_handler_process(host: Group, /) -> str:
        """Kill the handler process (`host`) and its subprocesses. Return "killed" for the log; "" if none was left."""
        return host.terminate()

    def signal_programs(_programs: Iterable[Program], /, *, kills: bool) -> None:
        """Do nothing: Windows has no signals to send to a handler's subprocesses."""

else:
    from serfmp.system.posix.descendants import list_descendants, list_pids
    from serfmp.system.process_tree import list_children

    def list_programs(host: Group, known: Iterable[Program] = (), /) -> list[Program]:
        """Return the processes in the process groups of a handler process and its children, and their descendants.

        The handler process itself is left out. The groups of programs that were `known` earlier count, too: their
        parents may have exited since.
        """
        groups = {host.pid, *(program.group for program in known)}
        with suppress(OSError):
            groups.update(list_children(host.pid))
        members = {}
        for pid in list_pids():
            # The group is much cheaper to learn than the rest, and a host may have thousands of processes.
            with suppress(OSError):
                if (group := os.getpgid(pid)) in groups:
                    members[pid] = group
        members |= list_descendants(groups, members)
        processes: dict[int, _Process] = {}
        for pid in members:
            with suppress(OSError):
                if pid != host.pid and (process := _describe(pid)):
                    processes[pid] = process
        read_command = cache(_read_command)
        # Only the oldest ancestors: the children of a fork server have its command line.
        for pid in [pid for pid, process in processes.items() if process.parent not in processes]:
            if any(part in read_command(pid) for part in _SERVERS):
                del processes[pid]
        programs = []
        for pid in processes:
            oldest = pid
            for _ in processes:  # bounded, because a pid that is used again could close a circle
                if processes[oldest].parent not in processes:
                    break
                oldest = processes[oldest].parent
            is_worker = b"from multiprocessing." in read_command(oldest)
            programs.append(Program(pid, (processes[oldest].start, oldest), members[pid], is_worker))
        return programs

    def is_running(program: Program, /) -> bool:
        """Return whether a program that was listed a moment ago has not exited."""
        with suppress(OSError):
            return os.getpgid(program.pid) == program.group and _describe(program.pid) is not None
        return False

    def terminate_handler_process(host: Group, /) -> str:
        """Send SIGTERM to only the handler process, which must not have been reaped. Return the signal's name."""
        with suppress(OSError):
            os.kill(host.pid, signal.SIGTERM)
            os.kill(host.pid, signal.SIGCONT)  # a suspended process could not clean up
        return "SIGTERM"

    def signal_programs(programs: Iterable[Program], /, *, kills: bool) -> None:
        """Send SIGTERM or SIGKILL to programs that were just listed."""
        for program in programs:
            with suppress(OSError):
                os.kill(program.pid, signal.SIGKILL if kills else signal.SIGTERM)
                os.kill(program.pid, signal.SIGCONT)


if sys.platform == "linux" and BACK_END == "linux":

    def _describe(pid: int) -> _Process | None:
        fields = read_stat(pid)
        return _Process(int(fields[4]), int(fields[22])) if fields and fields[3] != b"Z" else None

    def _read_command(pid: int) -> bytes:
        try:
            return Path(f"/proc/{pid}/cmdline").read_bytes()
        except OSError:
            return b""

else:
    import psutil

    def _describe(pid: int) -> _Process | None:
        try:
            process = psutil.Process(pid)
            is_zombie = process.status() == psutil.STATUS_ZOMBIE
            return None if is_zombie else _Process(process.ppid(), process.create_time())
        except psutil.Error:
            return None

    def _read_command(pid: int) -> bytes:
        try:
            return os.fsencode(" ".join(psutil.Process(pid).cmdline()))
        except (psutil.Error, OSError):
            return b""
