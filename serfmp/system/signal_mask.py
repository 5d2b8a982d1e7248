"""Signal mask helpers, kept separate because clients and Python handler processes import as little as possible."""

import _signal as signal  # type: ignore[import-not-found]  # `signal` builds enums, which would slow down each command
import sys
from collections.abc import Iterable


def unblock_signal(number: int) -> None:
    """Unblock a signal in this thread. Do nothing on Windows."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (number,))


def block_process_signals() -> Iterable[int]:
    """Block process-directed signals in this thread, so that other threads get them. Return the previous mask."""
    if sys.platform != "win32":
        # A thread causes these itself. If they were blocked, a crash would bypass `faulthandler`.
        faults = {signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV, signal.SIGSYS, signal.SIGTRAP}
        return set(signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - faults))
    return ()


def set_signal_mask(blocked: Iterable[int]) -> None:
    """Block exactly these signals in this thread."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def reset_in_forks(number: int, handler: object) -> None:
    """Give a signal its default action in forked children, unless something has replaced its `handler`."""
    if sys.platform != "win32":
        import os
        import threading

        earlier = threading.local()

        # Python discards a signal that reaches a child with a handler before the child's fork hooks run.
        def block() -> None:
            earlier.mask = signal.pthread_sigmask(signal.SIG_BLOCK, (number,))

        def restore() -> None:
            # A signal handler that raises in `block` prevents the assignment.
            set_signal_mask(vars(earlier).pop("mask", ()))

        def reset() -> None:
            if signal.getsignal(number) == handler:
                signal.signal(number, signal.SIG_DFL)
            restore()

        os.register_at_fork(before=block, after_in_parent=restore, after_in_child=reset)
