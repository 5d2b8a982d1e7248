"""The pipes of scripts, on an event loop.

Background processes of a script may keep its output open. A `cat` then takes over the pipe and discards the rest,
because writing to a pipe without a reader would kill the writer. The `cat` exits with the last writer, costs the worker
nothing, and keeps working if a daemon outlives the worker or the agent.
"""

from __future__ import annotations

import fcntl
import os
import select
import socket
import struct
import sys
import termios
from contextlib import suppress
from pathlib import Path

from serfmp.system.polling import ERROR, WRITE
from serfmp.system.script_types import READ_SIZE, EventLoop, Tail
from serfmp.system.sockets import socket_pair

assert sys.platform != "win32"


def open_channel() -> tuple[socket.socket, int]:
    """Open a two-way channel and return `(our socket, the script's descriptor)`. Raise OSError on failure."""
    ours, theirs = socket_pair()
    return ours, theirs.detach()


class Input:
    """A pipe that feeds `data` to a script. Raises OSError if creation fails."""

    def __init__(self, loop: EventLoop, data: bytes) -> None:
        self._loop = loop
        self._unsent = memoryview(data)
        self.script_end, self._descriptor = os.pipe()
        self.name = _name_pipe(self.script_end)
        if len(data) <= select.PIPE_BUF:  # fits into any empty pipe
            os.write(self._descriptor, data)
            self.close()
        else:
            os.set_blocking(self._descriptor, False)
            loop.add(self._descriptor, self._write, WRITE)
            self._write(WRITE)

    def close(self) -> None:
        """Close the pipe, discarding any data not yet written. Safe to call more than once."""
        if self._descriptor >= 0:
            self._loop.remove(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1

    def _write(self, events: int) -> None:
        try:
            self._unsent = self._unsent[os.write(self._descriptor, self._unsent[:READ_SIZE]) :]
        except BlockingIOError:
            pass
        except OSError:  # EPIPE: the script has closed its input
            self.close()
        if events & ERROR or not self._unsent:
            self.close()


class Output(Tail):
    """A pipe that keeps the last `limit` bytes of a script's output. Raises OSError if creation fails."""

    def __init__(self, loop: EventLoop, limit: int) -> None:
        super().__init__(limit)
        self._loop = loop
        self._descriptor, self.script_end = os.pipe()
        # The script can read the pipe, too (/dev/stdout), so what `poll` has seen may be gone.
        os.set_blocking(self._descriptor, False)

    def watch(self) -> None:
        """Read the output as it comes."""
        if self._descriptor >= 0:  # it has closed if the script has exited, and a daemon has only the other output
            self._loop.add(self._descriptor, lambda _events: self._read(READ_SIZE))

    def read_available(self) -> None:
        """Read what the pipe contains now."""
        if self._descriptor >= 0 and (available := _unread_bytes(self._descriptor)):
            self._read(available)

    def is_open(self) -> bool:
        """Read what the pipe contains now. Return whether a process can still write to it."""
        self.read_available()
        if self._descriptor >= 0:
            self._read(READ_SIZE)
        return self._descriptor >= 0

    def has_filter(self, given: Input | None) -> bool:
        """Return whether a filter such as `tee` is still writing to this pipe.

        A writer counts as a filter if its stdin is any pipe except `given`, the script's own input.

        Without procfs this is unknown, so return True to avoid losing script output.
        """
        if self._descriptor < 0:
            return False
        try:
            pids = os.listdir("/proc")  # noqa: PTH208  faster
        except OSError:
            return True
        own = _name_pipe(self._descriptor)
        # Not only the script's process group: `timeout` starts another. New processes tend to come last.
        for pid in filter(str.isdecimal, reversed(pids)):
            with suppress(OSError):
                if os.readlink(f"/proc/{pid}/fd/1") == own:  # noqa: PTH115
                    stdin = Path(f"/proc/{pid}/fd/0")
                    if stdin.is_fifo() and not (given and str(stdin.readlink()) == given.name):
                        return True
        return False

    def finish(self) -> None:
        """Read what the pipe contains now, and close it. What other processes write later is discarded.

        Raise OSError if the helper process that discards such output cannot start.
        """
        try:
            self.read_available()
            if self._descriptor >= 0 and self._has_writers():
                _start_discarding(self._descriptor)
        finally:
            self.close()

    def close(self) -> None:
        """Close the pipe's read end. Safe to call more than once."""
        if self._descriptor >= 0:
            self._loop.remove(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1

    def _has_writers(self) -> bool:
        try:
            return bool(os.read(self._descriptor, 1))
        except BlockingIOError:
            return True

    def _read(self, size: int) -> None:
        try:
            data = os.read(self._descriptor, size)
        except BlockingIOError:
            return
        if data:
            self._keep(data)
        else:
            self.close()


def _name_pipe(pipe: int) -> str:
    """Return the name of a pipe in procfs."""
    return f"pipe:[{os.fstat(pipe).st_ino}]"


def _unread_bytes(pipe: int) -> int:
    return int(struct.unpack("i", fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)))[0])


def _start_discarding(pipe: int) -> None:
    """Start a process that reads and discards a pipe's data until EOF. Raise OSError on failure.

    The process has a session of its own, so it outlives this one. `take_exit` reaps it like any other child.
    """
    import subprocess  # `posix_spawn` cannot start a session in every build of Python

    os.set_blocking(pipe, True)
    path = os.pathsep.join([os.defpath, os.environ.get("PATH", os.defpath)])
    null = subprocess.DEVNULL
    process = subprocess.Popen(
        ["cat"],  # noqa: S607  not every system has /bin/cat
        stdin=pipe,
        stdout=null,
        stderr=null,
        cwd="/",
        env={"PATH": path},
        start_new_session=True,
    )
    process.returncode = 0  # otherwise `subprocess` would later wait for this pid, which may be a script's by then
