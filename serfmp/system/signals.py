"""Translates signals into supervisor actions, such as leave or reload. Child processes ignore these signals.

Windows supports only leaving, triggered by Ctrl-C, Ctrl-Break or closing the console.
"""

from __future__ import annotations

import signal
import socket
import sys
from enum import Enum, auto
from typing import Final

if sys.platform == "win32":
    from serfmp.system.windows.console import treat_close_as_break

from collections.abc import Callable


class SignalAction(Enum):
    """The action that a signal requests. By default, `LEAVE` leaves the cluster gracefully, while `STOP` just exits.

    The configuration can make either behave like the other.
    """

    LEAVE = auto()
    STOP = auto()
    RELOAD = auto()
    METRICS = auto()
    COLLECT = auto()
    """A child has exited."""


_REQUESTS: Final[dict[int, SignalAction | None]] = {
    signal.SIGINT: SignalAction.LEAVE,
    signal.SIGTERM: SignalAction.STOP,
}
if sys.platform == "win32":
    _REQUESTS[signal.SIGBREAK] = SignalAction.LEAVE
else:
    # SIGUSR2 and SIGALRM do nothing, as in Serf. Without a handler they would end the agent.
    _REQUESTS.update(
        {signal.SIGHUP: SignalAction.RELOAD, signal.SIGUSR1: SignalAction.METRICS, signal.SIGCHLD: SignalAction.COLLECT}
    )
    _REQUESTS.update({signal.SIGUSR2: None, signal.SIGALRM: None})


class Receiver:
    """A descriptor that is readable when signals have arrived. A process can have only one."""

    def __init__(self, on_request: Callable[[SignalAction], None]) -> None:
        self._on_request = on_request
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        # Before the handlers: otherwise a signal that arrives in between would be lost.
        signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        for number in _REQUESTS:
            signal.signal(number, _ignore)
        if sys.platform == "win32":
            treat_close_as_break()
        else:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _REQUESTS)

    def fileno(self) -> int:
        """Return the descriptor that becomes readable when a signal arrives."""
        return self._reader.fileno()

    def read(self) -> None:
        """Call `on_request(request)` for each received signal that requests an action, in order."""
        try:
            numbers = self._reader.recv(4096)
        except BlockingIOError:
            return
        for number in numbers:
            if request := _REQUESTS.get(number):
                self._on_request(request)


def note_endings() -> list[int]:
    """Record termination signals instead of exiting. Return the list to which their numbers are appended."""
    arrived: list[int] = []
    for number, request in _REQUESTS.items():
        if request in {SignalAction.LEAVE, SignalAction.STOP, SignalAction.RELOAD}:  # SIGHUP: the terminal was closed
            signal.signal(number, lambda received, _frame: arrived.append(received))
    if sys.platform == "win32":
        treat_close_as_break()
    return arrived


def ignore_supervisor_signals() -> None:
    """Make a child process ignore the signals meant for the supervisor, such as SIGINT, and clear its signal mask.

    Terminals and `systemctl kill` send these signals to all of the agent's processes.
    """
    signal.set_wakeup_fd(-1)
    for number, request in _REQUESTS.items():
        signal.signal(number, signal.SIG_DFL if request is SignalAction.COLLECT else _ignore)
        if sys.platform != "win32":
            signal.siginterrupt(number, False)
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_SETMASK, set())


def _ignore(_number: int, _frame: object) -> None:
    """Handle a signal by doing nothing.

    `SIG_IGN` is unsuitable: the signal would never reach `Receiver`, and scripts would inherit the setting.
    """
