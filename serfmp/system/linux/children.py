"""Child processes on Linux: they may be forked, and the kernel kills them when their parent dies."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from serfmp.system import libc
from serfmp.system.posix import children

assert sys.platform == "linux"

CLEAN_UP_AFTER: Final = 5
"""Seconds that a child may outlive its parent before being forced to clean up and exit."""

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


def start_fork(run: Callable[[], int], /) -> children.ChildProcess:
    """Call `run()` in a copy of this process, with all signals blocked, and exit with its result.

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
    return children.ChildProcess(pid)


def end_with(parent: int, clean_up: Callable[[], object] | None = None, /) -> None:
    """Make the kernel kill this process when its parent dies. Exit if the parent has died already.

    With `clean_up`, the process has `CLEAN_UP_AFTER` seconds to exit by itself. If still running after that, it calls
    `clean_up()` and exits. It learns of the death by SIGCONT, which is the only signal that a stopped process can
    handle.
    """

    def on_signal(number: int, _frame: object) -> None:
        if os.getppid() == parent or clean_up is None:
            return
        if number == signal.SIGCONT:
            signal.alarm(CLEAN_UP_AFTER)
        else:
            clean_up()
            os._exit(1)

    if clean_up is not None:
        for number in (signal.SIGCONT, signal.SIGALRM):
            signal.signal(number, on_signal)
            signal.siginterrupt(number, False)
    libc.call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL if clean_up is None else signal.SIGCONT, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def become_subreaper() -> None:
    """Become the parent of orphaned descendants."""
    libc.call("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def close_all_except(kept: set[int], /) -> None:
    """Close all descriptors except `kept`. Make the kept ones non-inheritable, apart from 0, 1 and 2."""
    for entry in os.listdir("/proc/self/fd"):  # noqa: PTH208  names of descriptors, not paths
        if int(entry) not in kept:
            with suppress(OSError):  # that of the list itself
                os.close(int(entry))
    for number in kept - {0, 1, 2}:
        os.set_inheritable(number, False)
