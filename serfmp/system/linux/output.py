"""The output of Linux: after `poll` it writes at most PIPE_BUF bytes, which a writable pipe takes whole."""

from __future__ import annotations

import os
import select
import sys

from serfmp.system.polling import WRITE

assert sys.platform == "linux"


class Output:
    """A descriptor for writing; `serfmp.system.output` has the contract."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLOUT)

    def offer(self, data: bytearray) -> int:
        """Take as much of `data` as is possible without waiting. Return the number of bytes."""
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
        """Return a descriptor and its event for a `Poller`, which signal that `offer` may take more."""
        return self._descriptor, WRITE

    def wait(self, seconds: float) -> None:
        """Wait until `offer` takes more, for at most `seconds`."""
        self._poll.poll(seconds * 1000)

    def finish(self, seconds: float) -> None:
        """Do nothing: all that was taken is written."""
