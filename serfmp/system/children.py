"""Starting the processes of an agent, learning of their exits, and killing them.

    start_fork(run) -> ChildProcess                        only if `CAN_FORK`
    start_interpreter(module, argument, descriptors) -> ChildProcess
    ChildProcess.pid, .poll() -> wait status or None, .signal(number)
    renumbered() -> {number in the parent: own number}     in the child, once; other descriptors keep their numbers
    close_all_except(descriptors)                          in the child

Descriptors are those of sockets, or from `serfmp.system.memory`. `os.waitstatus_to_exitcode` decodes a wait status on
all systems. A parent calls `poll` at SIGCHLD and, because Windows lacks that, when a socket of the child has ended.
`signal` accepts `KILL` and `ABORT` everywhere. It never reaches another process that got the same pid.

On Linux a child ties its life to its parent with `end_with`. Elsewhere the parent needs a `serfmp.system.guard.Guard`.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from serfmp.system import BACK_END, libc

if sys.platform == "win32":
    from serfmp.system.windows.children import (
        INTERPRETER,
        INTERPRETER_VARIABLES,
        KILL,
        KILLED_CODES,
        REFUSAL,
        ChildProcess,
        close_all_except,
        end_with,
        renumbered,
        start_fork,
        start_program,
    )
else:
    from serfmp.system.posix.children import (
        INTERPRETER,
        INTERPRETER_VARIABLES,
        KILL,
        KILLED_CODES,
        REFUSAL,
        ChildProcess,
        renumbered,
        start_program,
    )

    if sys.platform == "linux" and BACK_END == "linux":
        from serfmp.system.linux.children import close_all_except, end_with, start_fork
    else:
        from serfmp.system.posix.children import close_all_except, end_with, start_fork

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

__all__ = [
    "ABORT",
    "CAN_FORK",
    "INTERPRETER_VARIABLES",
    "KILL",
    "KILLED_CODES",
    "REFUSAL",
    "ChildProcess",
    "close_all_except",
    "end_with",
    "exit_on_abort",
    "interpreter_command",
    "renumbered",
    "signal_name",
    "start_fork",
    "start_interpreter",
]

CAN_FORK: Final = BACK_END == "linux"
"""The libraries of macOS may crash in a forked process."""

ABORT: Final = signal.SIGABRT
"""Ends a child after faulthandler has written its stack. Windows shows no stack."""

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


def interpreter_command(module: str, argument: int) -> list[str]:
    """Return the command that calls `run(argument)` of our `module`. Further words are in `sys.argv[4:]`.

    The interpreter imports nothing from the working directory, and ignores the same variables as this one. Its
    environment must include `INTERPRETER_VARIABLES`.
    """
    flags = {"-P": True, "-E": sys.flags.ignore_environment, "-s": sys.flags.no_user_site}
    options = [flag for flag, is_set in flags.items() if is_set]
    return [INTERPRETER, *options, "-c", _RUN_MODULE, _PACKAGE_PARENT, module, str(argument)]


def start_interpreter(module: str, argument: int, descriptors: Collection[int]) -> ChildProcess:
    """Start `interpreter_command` with these descriptors, and with all signals blocked. Raise OSError."""
    return start_program(interpreter_command(module, argument), descriptors)


@contextmanager
def exit_on_abort(code: int) -> Iterator[None]:
    """Within this block, let `abort()` of a C library exit with `code`, if the system can."""
    old_action = libc.buffer(_SIGACTION_SIZE)
    if sys.platform == "win32" or libc.call("sigaction", signal.SIGABRT, None, old_action) != 0:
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
        first, last = getattr(signal, "SIGRTMIN", 0), getattr(signal, "SIGRTMAX", 0)
        return f"SIGRTMIN+{number - first}" if first < number < last else str(number)


def become_subreaper() -> None:
    """Become the parent of orphaned descendants, if the system can."""
    if BACK_END == "linux":
        libc.call("prctl", 36, 1, 0, 0, 0)
