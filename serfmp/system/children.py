"""Starts the agent's child processes, detects their exits, and kills them.

    start_fork(run) -> ChildProcess                        only if `CAN_FORK`
    start_interpreter(module, argument, descriptors) -> ChildProcess
    ChildProcess.pid, .poll() -> wait status or None, .signal(number)
    renumbered() -> {number in the parent: own number}     called by the child
    close_all_except(descriptors)                          called by the child

An inherited descriptor may have a different number in the child. Call `renumbered` once to get the numbers that
changed. Descriptors must be sockets, or come from `serfmp.system.memory`. `os.waitstatus_to_exitcode` decodes a wait
status on all systems. A parent calls `poll` on SIGCHLD, and also when a child's socket closes, because Windows has no
SIGCHLD. `signal` accepts `KILL` and `ABORT` everywhere. It never reaches another process that got the same pid.

On Linux a child ties its life to its parent with `end_with`. Elsewhere the parent needs a `serfmp.system.guard.Guard`.
"""

from __future__ import annotations

import errno
import os
import signal
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, TypeAlias

from serfmp.system import BACK_END, libc

if sys.platform == "win32":
    from serfmp.system.windows import children as _back_end
else:
    from serfmp.system.posix import children as _back_end

from collections.abc import Callable, Collection, Iterator, Mapping

if sys.platform == "linux" and BACK_END == "linux":
    from serfmp.system.linux import children as _linux

    start_fork, close_all_except = _linux.start_fork, _linux.close_all_except
    end_with, become_subreaper = _linux.end_with, _linux.become_subreaper
else:

    def start_fork(_run: Callable[[], int], /) -> ChildProcess:
        """Raise OSError; see `CAN_FORK`."""
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    def close_all_except(kept: set[int], /) -> None:
        """Make these descriptors non-inheritable, except 0, 1 and 2. There are no others to close."""
        if sys.platform != "win32":
            for number in kept - {0, 1, 2}:
                os.set_inheritable(number, False)

    def end_with(_parent: int, _clean_up: Callable[[], object] | None = None, /) -> None:
        """Do nothing: the parent's guard ends this process."""

    def become_subreaper() -> None:
        """Do nothing: the init process adopts orphans."""


ChildProcess: TypeAlias = _back_end.ChildProcess
renumbered: Final = _back_end.renumbered
KILL: Final = _back_end.KILL

KILLED_CODES: Final = _back_end.KILLED_CODES
"""The exit codes of a process that was forcibly killed, as by SIGKILL."""

REFUSAL: Final = _back_end.REFUSAL
"""Why no agent can run with this interpreter; empty if one can."""

CAN_FORK: Final = BACK_END == "linux"
"""Whether child processes may be forked. Only on Linux: macOS libraries may crash in a forked process."""

ABORT: Final = signal.SIGABRT
"""The signal that makes a child dump its stack (except on Windows) and exit."""

_SIGACTION_SIZE: Final = 256
"""Bytes reserved for a `struct sigaction`, which takes 152 bytes on 64-bit Linux."""

_PACKAGE_PARENT: Final = str(Path(__file__).absolute().parents[2])

_RUN_MODULE: Final = """\
import importlib.machinery, importlib.util, sys
spec = importlib.machinery.PathFinder.find_spec('serfmp', [sys.argv[1]])
sys.modules['serfmp'] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(sys.modules['serfmp'])
sys.exit(importlib.import_module(sys.argv[2]).run(int(sys.argv[3])))
"""
"""Bootstrap code for a child interpreter. It loads the parent's serfmp without adding its location to `sys.path`."""


def interpreter_command(module: str, argument: int, interpreter: str = "") -> list[str]:
    """Return the command that calls `module.run(argument)`. Appended arguments appear in `sys.argv[4:]`.

    The interpreter imports nothing from the working directory, and inherits this process's `-E` and `-s` flags. Its
    environment must include `interpreter_variables`. `interpreter` defaults to the running Python.
    """
    flags = {"-P": True, "-E": sys.flags.ignore_environment, "-s": sys.flags.no_user_site}
    options = [flag for flag, is_set in flags.items() if is_set]
    return [interpreter or _back_end.INTERPRETER, *options, "-c", _RUN_MODULE, _PACKAGE_PARENT, module, str(argument)]


def interpreter_variables(interpreter: str = "") -> Mapping[str, str]:
    """Return the environment variables that `interpreter_command` needs."""
    return {} if interpreter else _back_end.INTERPRETER_VARIABLES


def start_interpreter(module: str, argument: int, descriptors: Collection[int]) -> ChildProcess:
    """Start `interpreter_command` with these descriptors, and with all signals blocked. Raise OSError on failure."""
    return _back_end.start_program(interpreter_command(module, argument), descriptors)


@contextmanager
def exit_on_abort() -> Iterator[None]:
    """Within this block, make a C library's `abort()` exit with the number of SIGABRT as its code, where supported."""
    old_action = libc.buffer(_SIGACTION_SIZE)
    if sys.platform == "win32" or libc.call("sigaction", signal.SIGABRT, None, old_action) != 0:
        yield
        return
    import ctypes

    # A handler of the module `signal` would run too late: `abort()` does not return to the interpreter.
    # A ctypes callback is unsafe after a fork. Under MemoryDenyWriteExecute=, libffi allocates callbacks from shared
    # memory, which Python 3.14 maps during `import ctypes`, and the forked processes would corrupt each other's heap.
    try:
        libc.call("signal", signal.SIGABRT, ctypes.CDLL(None)["_exit"])
        yield
    finally:
        libc.call("sigaction", signal.SIGABRT, old_action, None)


def signal_name(number: int) -> str:
    """Return the name of any signal, such as `SIGKILL` or `SIGRTMIN+2`, or its number if it has none."""
    try:
        return signal.Signals(number).name
    except ValueError:
        first, last = getattr(signal, "SIGRTMIN", 0), getattr(signal, "SIGRTMAX", 0)
        return f"SIGRTMIN+{number - first}" if first < number < last else str(number)


def call_in_fork(produce: Callable[[], bytes]) -> tuple[int, int]:
    """Call `produce` in a forked child. Return the pid and a pipe carrying the result. Raise OSError on failure."""
    reader, writer = os.pipe()

    def run() -> int:
        # No exception may return into the parent's code, not even KeyboardInterrupt.
        with suppress(BaseException), os.fdopen(writer, "wb") as pipe:
            pipe.write(produce())
        return 0

    try:
        return start_fork(run).pid, reader
    except OSError:
        os.close(reader)
        raise
    finally:
        os.close(writer)
