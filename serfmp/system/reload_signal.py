"""Blocks and sends SIGHUP, the agent's reload signal. Does nothing on Windows."""

from __future__ import annotations

import os
import signal
import sys
from typing import Final

EXISTS: Final = sys.platform != "win32"


def hold(*, with_others: bool = False) -> None:
    """Block SIGHUP, which is fatal until it has a handler. `with_others`: also SIGUSR1, SIGUSR2 and SIGALRM."""
    if sys.platform != "win32":
        others = {signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM} if with_others else set()
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP, *others})


def release() -> None:
    """Unblock SIGHUP. Also unblock SIGCHLD, in case the parent process blocked it."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP, signal.SIGCHLD})


def send(pid: int, user: int) -> bool:
    """Send SIGHUP to a process if it runs as `user`. Return whether the signal was sent. Raise OSError on failure."""
    if sys.platform == "win32":
        return False
    import psutil

    try:
        if pid <= 0 or psutil.Process(pid).uids().effective != user:
            return False
    except psutil.AccessDenied:
        return False
    except psutil.Error:
        raise ProcessLookupError("no such process") from None
    os.kill(pid, signal.SIGHUP)
    return True
