"""The signal mask, for hosts of Python handlers, which import as little as possible."""

import signal
import sys


def unblock_signal(number: int) -> None:
    """Let this thread get a signal again. Windows blocks none."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (number,))
