"""Starts scripts on Windows, each in its own job object.

A script stays suspended until it is in the job, so its descendants belong to the job too, unless they break away. If
the worker dies, Windows kills the job's processes.

Windows has no signals, so stopping a script kills it immediately. Each script gets a hidden console, which shields it
from Ctrl-C and Ctrl-Break in the agent's console.
"""

from __future__ import annotations

import _winapi
import errno
import msvcrt
import os
import subprocess
import sys
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from ctypes import wintypes
from typing import Final

from serfmp.system.polling import Waker
from serfmp.system.script_types import KILLED, EventLoop, ResourceLimits
from serfmp.system.windows import api, commands, jobs, pipes

assert sys.platform == "win32"

LIMITS: Final = frozenset[str]()

_SUSPENDED: Final = 0x4

_KILL_CODE: Final = 137
"""Exit code that a killed process gets."""

_resume: Final = api.declare("ResumeThread", wintypes.DWORD, wintypes.HANDLE, failure=0xFFFFFFFF)
_set_priority: Final = api.declare("SetPriorityClass", wintypes.BOOL, wintypes.HANDLE, wintypes.DWORD, failure=None)


class Group:
    """A job object, with the `pid` of its first process. The constructor starts that process, or raises OSError.

    Unless the group `is_detached`, its processes are killed when this object is freed.
    """

    def __init__(
        self,
        program_and_line: tuple[str, str],
        variables: dict[str, str],
        descriptors: tuple[int, int, int],
        directory: str,
        wake: Callable[[], None] | None,
        *,
        is_detached: bool = False,
    ) -> None:
        self.code: int | None = None
        """The main process's exit code. None while it runs, and again after `take_exit` collects the code."""
        self._was_killed = False
        self._job = jobs.Job(is_detached=is_detached)
        process, thread, self.pid = _create_suspended(*program_and_line, variables, descriptors, directory)
        self._process = process
        weakref.finalize(self, _winapi.CloseHandle, process).atexit = False
        try:
            self._job.assign(self.pid)
            self._waiter = pipes.start_thread(lambda: self._await_exit(wake))
            _resume(thread)
        except OSError:
            self.kill_first()
            raise
        finally:
            _winapi.CloseHandle(thread)

    def kill(self) -> str:
        """Kill the job's processes. Return "killed" for the log, or "" if none were left."""
        if not self.exists():
            return ""
        self._was_killed = True
        self._job.kill(_KILL_CODE)
        return "killed"

    terminate = kill

    def kill_first(self) -> None:
        """Kill the command's main process, but not its descendants."""
        self._was_killed = True
        with suppress(OSError):  # it has exited
            _winapi.TerminateProcess(self._process, _KILL_CODE)

    def exists(self) -> bool:
        """Return whether any process is left."""
        return bool(self.count_processes())

    def count_processes(self) -> int:
        """Return the number of processes."""
        return self._job.count_processes()

    def list_pids(self) -> list[int]:
        """Return the pids that might survive `kill`. On Windows there are none."""
        return []

    def is_protected(self) -> bool:
        """Return False: no process is unkillable, because a job object can kill all its processes."""
        return False

    def is_suspended(self) -> bool:
        """Return False: unlike a POSIX terminal, a Windows console never suspends a process."""
        return False

    def is_blocked(self) -> bool:
        """Return False: Windows does not show what a process waits for."""
        return False

    def add_nice(self, increment: int) -> None:
        """With a positive `increment`, give the first process and those that it starts a priority below normal."""
        if increment > 0:
            _set_priority(self._process, _winapi.BELOW_NORMAL_PRIORITY_CLASS)

    def wait(self) -> None:
        """Block until the command's initial process exits. Use this instead of polling with `take_exit`."""
        self._waiter.join()

    def _await_exit(self, wake: Callable[[], None] | None) -> None:
        _winapi.WaitForSingleObject(self._process, _winapi.INFINITE)
        code = _winapi.GetExitCodeProcess(self._process)
        self.code = KILLED if self._was_killed and code == _KILL_CODE else code
        if wake is not None:
            wake()


def _create_suspended(
    program: str, line: str, variables: dict[str, str], descriptors: tuple[int, int, int], directory: str
) -> tuple[int, int, int]:
    """Create a suspended process that inherits only these descriptors.

    Return `(process handle, thread handle, pid)`.
    """
    handles = [msvcrt.get_osfhandle(descriptor) for descriptor in descriptors]
    start = subprocess.STARTUPINFO(
        dwFlags=_winapi.STARTF_USESTDHANDLES, lpAttributeList={"handle_list": list(set(handles))}
    )
    start.hStdInput, start.hStdOutput, start.hStdError = handles
    flags = _SUSPENDED | _winapi.CREATE_NO_WINDOW
    for handle in handles:
        os.set_handle_inheritable(handle, True)
    try:
        return _winapi.CreateProcess(program, line, None, None, True, flags, variables, directory or None, start)[:3]
    except OSError as error:
        error.filename = program
        raise
    finally:
        for handle in handles:
            os.set_handle_inheritable(handle, False)


def shares_terminal() -> bool:
    """Return False: scripts do not get the agent's console."""
    return False


def own_nice() -> int:
    """Return 0: Windows has no nice values."""
    return 0


def watch_exits(loop: EventLoop, on_exits: Callable[[], None]) -> Callable[[], None]:
    """Let the loop call `on_exits()` after children have exited. Return the wakeup callback for `Spawner`."""
    waker = Waker()

    def on_wake(_events: int) -> None:
        waker.clear()
        on_exits()

    loop.add(waker.fileno(), on_wake)
    return waker.wake


def take_exit(groups: Mapping[int, Group], /) -> tuple[int, int] | None:
    """Return (pid, exit code) for the next unreported script exit, or None."""
    for pid, group in groups.items():
        if (code := group.code) is not None:
            group.code = None
            return pid, code
    return None


def start_detached(
    line: str,
    argument: str,
    environment: Mapping[str, str],
    output: int,
    _nice: int | None,
    wake: Callable[[], None] | None,
    /,
) -> Group:
    """Start a shell command that may outlive this process. A non-empty `argument` is appended to `line`."""
    variables = dict(environment)
    started = commands.command_line(line, b"", argument=argument)
    null = os.open(os.devnull, os.O_RDONLY)
    try:
        return Group(started, variables, (null, output, output), "", wake, is_detached=True)
    finally:
        os.close(null)


class Spawner:
    """Starts commands. A thread calls `wake()` when one has exited."""

    def __init__(self, wake: Callable[[], None] | None = None, /, open_files: int = 0) -> None:  # noqa: ARG002
        self._wake = wake
        self.null_device = os.open(os.devnull, os.O_RDONLY)
        """Descriptor for scripts without input."""

    def close(self) -> None:
        """Close the null device descriptor. Commands that were started keep running."""
        os.close(self.null_device)

    def spawn(
        self,
        command: str | Sequence[str],
        environment: Mapping[bytes, bytes],
        descriptors: tuple[int, int, int],
        *,
        limits: ResourceLimits | None = None,  # noqa: ARG002  the configuration has refused them
        directory: str = "",
        raises_oom_score: bool = True,  # noqa: ARG002  there is none
        is_cached: bool = True,  # noqa: ARG002  there is only one way to start a program
    ) -> Group:
        """Start a command with these descriptors as 0, 1 and 2. Raise `OSError`, or `ValueError` for a NUL byte.

        Bytes of the environment that are not UTF-8 become U+FFFD.
        """
        if directory and not os.path.isdir(directory):  # noqa: PTH112  as in `commands`
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), directory)
        variables = {
            name.decode(errors="replace").upper(): value.decode(errors="replace") for name, value in environment.items()
        }
        started = commands.command_line(command, os.fsencode(variables.get("PATH", "")), directory)
        return Group(started, variables, descriptors, directory, self._wake)

    def restore_oom_score(self) -> None:
        """Do nothing: Windows has no OOM score to restore."""
