"""SIGHUP, with which a command makes an agent reload. Windows does not have it."""

from __future__ import annotations

import os
import signal
import sys
from typing import Final

EXISTS: Final = sys.platform != "win32"


def hold(*, with_others: bool = False) -> None:
    """Block the signal, which would end the process before it has a handler. `with_others`: all that an agent uses."""
    if sys.platform != "win32":
        others = {signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM} if with_others else set()
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP, *others})


def release() -> None:
    """Unblock the signal, and SIGCHLD, which a parent may have blocked."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP, signal.SIGCHLD})


def send(pid: int, user: int) -> bool:
    """Send the signal if the process runs as this user. Return whether it does. Raise OSError."""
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
