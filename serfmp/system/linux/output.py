"""Non-blocking output on Linux: after `poll`, write at most PIPE_BUF bytes, which a writable pipe accepts in full."""

from __future__ import annotations

import os
import select
import sys
from contextlib import suppress

from serfmp.system.polling import WRITE

assert sys.platform == "linux"


class Output:
    """Writes to a descriptor without blocking. See `serfmp.system.output` for the interface."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = _reopen_terminal(descriptor)
        self._poll = select.poll()
        self._poll.register(self._descriptor, select.POLLOUT)

    def offer(self, data: bytearray) -> int:
        """Write as much of `data` as possible without blocking. Return the number of bytes consumed.

        After a write error, the rest is discarded and counts as consumed.
        """
        taken = 0
        while taken < len(data) and (ready := self._poll.poll(0)):
            if ready[0][1] != select.POLLOUT:
                return len(data)
            try:
                taken += os.write(self._descriptor, data[taken : taken + select.PIPE_BUF])
            except BlockingIOError:
                break
            except OSError:
                return len(data)
        return taken

    def room_signal(self) -> tuple[int, int]:
        """Return the descriptor and event to poll for, to learn when `offer` may accept more data."""
        return self._descriptor, WRITE

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` until `offer` can accept more data."""
        self._poll.poll(seconds * 1000)

    def finish(self, seconds: float) -> None:
        """Return immediately: writes are unbuffered, so there is nothing to flush."""


def _reopen_terminal(descriptor: int) -> int:
    """Return a non-blocking descriptor for the same terminal, or `descriptor` if there is none to open.

    Unlike a pipe, a writable terminal may have room for only one byte. Setting O_NONBLOCK on `descriptor` itself would
    also affect the shell, which shares it.
    """
    flags = os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY
    with suppress(OSError):
        name = os.ttyname(descriptor)
        # Opening the master side of a pseudoterminal would create a new terminal.
        return descriptor if name.endswith("/ptmx") else os.open(name, flags)
    # After `su`, the device belongs to another user, but any process can open its own controlling terminal.
    with suppress(OSError):
        os.tcgetpgrp(descriptor)  # fails unless this is the controlling terminal
        return os.open("/dev/tty", flags)
    return descriptor
