"""The child processes of a worker, each of which leads a process group.

The worker is a subreaper: background processes of scripts become its children, and are ended with their process groups
when the agent stops. Daemons that have started a session of their own are left alone.

SIGCHLD wakes the loop, which then collects all children that have exited. A descriptor for each child would show which
one it was, but costs six system calls per child.
"""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from serfmp.process.loop import Loop

EXITS_PER_ITERATION: Final = 64


class Children:
    """Reports the exit of child processes. A process can have only one instance."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._watched: dict[int, Callable[[int], None]] = {}
        self._background: set[int] = set()
        """Process groups whose leader has exited."""
        self._reader, writer = os.pipe()
        for end in (self._reader, writer):
            os.set_blocking(end, False)
        # Before the handler: otherwise a signal between the two statements would not wake the loop.
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.siginterrupt(signal.SIGCHLD, False)
        loop.add(self._reader, self._on_signal)

    def watch(self, pid: int, on_exit: Callable[[int], None]) -> None:
        """Call `on_exit(status)` with the status of `waitpid` when this child has exited."""
        self._watched[pid] = on_exit

    def collect(self) -> None:
        """Collect the children that have exited."""
        for _ in range(EXITS_PER_ITERATION):
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if not pid:
                return
            if (on_exit := self._watched.pop(pid, None)) is not None:
                if group_exists(pid):
                    self._background.add(pid)
                on_exit(status)
        self._loop.call_soon(self.collect)

    def count_groups(self) -> int:
        """Forget the process groups that have ended, whose IDs may be used again. Return the number of the others."""
        self.collect()
        self._background = set(filter(group_exists, self._background))
        return len(self._background) + len(self._watched)

    def signal_background(self, number: signal.Signals) -> None:
        """Send a signal to the process groups whose leader has exited."""
        self.count_groups()
        for group in self._background:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)

    def _on_signal(self, _events: int) -> None:
        with suppress(BlockingIOError):
            os.read(self._reader, 4096)
        self.collect()


def group_exists(group: int) -> bool:
    """Return whether the process group has any process."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
