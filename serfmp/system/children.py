"""Starting child processes, and tying their lives to this one.

A parent learns of an exit by SIGCHLD, and signals a child by its pid. That is safe without a pidfd: the kernel does not
give the pid to another process before the parent has collected the exit status.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from serfmp.system import libc
from serfmp.system.host import read_stat

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36

_SIGACTION_SIZE: Final = 256
"""Bytes reserved for a `struct sigaction`, which has 152 on 64-bit Linux."""

_PACKAGE_PARENT: Final = str(Path(__file__).absolute().parents[2])

_RUN_MODULE: Final = """\
import importlib.machinery, importlib.util, sys
spec = importlib.machinery.PathFinder.find_spec('serfmp', [sys.argv[1]])
sys.modules['serfmp'] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(sys.modules['serfmp'])
sys.exit(importlib.import_module(sys.argv[2]).run(int(sys.argv[3])))
"""
"""Program of a new interpreter. It loads the parent's copy of serfmp, and nothing else from the directory around it."""


def start_fork(run: Callable[[], int]) -> int:
    """Call `run()` in a copy of this process, with all signals blocked, and exit with its result. Return the pid.

    `run` must not raise an exception. The child is killed when this process dies.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    own = os.getpid()
    try:
        pid = os.fork()
        if pid == 0:
            # Until the child closes them it also holds the parent's ends of their sockets, so it would see no end of
            # file if the parent were killed now.
            end_with(own)
            # The garbage of the parent may own descriptors whose numbers the child uses again, so it must not be
            # collected. The same holds for the objects in the stack frames below.
            gc.freeze()
            os._exit(run())
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, set())
    return pid


def interpreter_command(module: str, argument: int) -> list[str]:
    """Return the command that calls `run(argument)` of our `module`. Further words are in `sys.argv[4:]`.

    The interpreter imports nothing from the working directory, and ignores the same variables as this one.
    """
    flags = {"-P": True, "-E": sys.flags.ignore_environment, "-s": sys.flags.no_user_site}
    options = [flag for flag, is_set in flags.items() if is_set]
    return [sys.executable, *options, "-c", _RUN_MODULE, _PACKAGE_PARENT, module, str(argument)]


def start_interpreter(module: str, argument: int, inherited: Collection[int]) -> int:
    """Start `interpreter_command` with all signals blocked. Return the pid."""
    command = interpreter_command(module, argument)
    for number in inherited:
        os.set_inheritable(number, True)
    try:
        return os.posix_spawn(sys.executable, command, os.environ, setsigmask=signal.valid_signals())
    finally:
        for number in inherited:
            os.set_inheritable(number, False)


def start_discarding(pipe: int) -> None:
    """Start a process that reads a pipe until its last writer has closed it, and discards the data. Raise OSError.

    The process has a session of its own, so it outlives this one. The caller must collect its exit status.
    """
    import subprocess  # `posix_spawn` cannot start a session in every build of Python

    os.set_blocking(pipe, True)
    path = os.pathsep.join([os.defpath, os.environ.get("PATH", os.defpath)])
    null = subprocess.DEVNULL
    process = subprocess.Popen(
        ["cat"],  # noqa: S607  not every system has /bin/cat
        stdin=pipe,
        stdout=null,
        stderr=null,
        cwd="/",
        env={"PATH": path},
        start_new_session=True,
    )
    process.returncode = 0  # otherwise `subprocess` would later wait for this pid, which may be a script's by then


def has_exited(pid: int) -> bool:
    """Return whether a child has exited. Its exit status remains to be collected."""
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def list_children() -> Iterator[int]:
    """Yield the pid of each child that has not exited. Raise OSError if the processes cannot be listed."""
    own = os.getpid()
    for entry in os.listdir("/proc"):  # noqa: PTH208  names, not paths
        if not entry.isdecimal():
            continue
        try:
            fields = read_stat(int(entry))
        except (FileNotFoundError, ProcessLookupError, PermissionError):  # it has ended, or is hidden
            continue
        if fields and int(fields[4]) == own and fields[3] != b"Z":
            yield int(entry)


def become_subreaper() -> None:
    """Become the parent of orphaned descendants, if the system can."""
    libc.call("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def end_with(parent: int, number: signal.Signals = signal.SIGKILL) -> None:
    """Make the kernel send this signal when the parent dies, if it can. Exit if the parent has died already."""
    libc.call("prctl", _PR_SET_PDEATHSIG, number, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


@contextmanager
def exit_on_abort(code: int) -> Iterator[None]:
    """Within this block, let `abort()` of a C library exit with `code`, if the system can."""
    old_action = libc.buffer(_SIGACTION_SIZE)
    if libc.call("sigaction", signal.SIGABRT, None, old_action) != 0:
        yield
        return
    import ctypes

    # A handler of the module `signal` would run too late: `abort()` does not return to the interpreter.
    on_abort = ctypes.CFUNCTYPE(None, ctypes.c_int)(lambda _number: os._exit(code))
    try:
        libc.call("signal", signal.SIGABRT, on_abort)
        yield
    finally:
        libc.call("sigaction", signal.SIGABRT, old_action, None)


def signal_name(number: int) -> str:
    """Return the name of any signal, such as `SIGKILL` or `SIGRTMIN+2`, or its number if it has none."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"SIGRTMIN+{number - signal.SIGRTMIN}" if signal.SIGRTMIN < number < signal.SIGRTMAX else str(number)
