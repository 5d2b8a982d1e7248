"""What the back ends of `serfmp.system.scripts` have in common."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Final, Protocol

SHORTAGES: Final = frozenset({errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""Spawn errors that mean that the host is short of resources, not that the script is broken."""

READ_SIZE: Final = 64 * 1024
"""Maximum number of bytes read from or written to a script per loop iteration."""

OUTPUT_WAIT: Final = 0.5
"""Maximum seconds to keep reading output after a script or task has exited.

Background processes can hold the pipe open. In `exec > >(tee LOG)`, `tee` needs a moment to finish, but a daemon may
never close the pipe.
"""

KILLED: Final = -9
"""Exit code of a killed process: `-SIGKILL`, written as a number because Windows lacks that signal."""


class EventLoop(Protocol):
    """The part of an event loop that watches descriptors."""

    def add(self, source: int, callback: Callable[[int], None], events: int = ..., /) -> None:
        """Call `callback(events)` whenever the descriptor is ready."""

    def remove(self, source: int, /) -> None:
        """Stop watching a descriptor, if it is watched."""


class ResourceLimits(Protocol):
    """Resource limits of a script's processes. 0 means that the agent's limit applies."""

    @property
    def address_space(self) -> int:
        """Maximum address space in bytes."""

    @property
    def cpu_seconds(self) -> int:
        """Maximum CPU time in seconds."""

    @property
    def open_files(self) -> int:
        """Maximum number of open file descriptors."""


class Tail:
    """A buffer that keeps only the last `limit` bytes that a script has printed."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.tail = b""
        self.size = 0
        """Number of bytes read."""

    def restart(self, limit: int) -> None:
        """Forget what was read, and keep the last `limit` bytes of what follows."""
        self._limit, self.tail, self.size = limit, b"", 0

    def _keep(self, data: bytes) -> None:
        self.size += len(data)
        self.tail = (self.tail + data)[-self._limit :] if self._limit else b""
