"""Reads and writes scripts' pipes in background threads, because Windows can poll only sockets.

The agent's end of a pipe uses overlapped (asynchronous) I/O. With a synchronous handle, one waiting thread would block
every other operation on that handle. The script gets a normal synchronous handle. Each thread exits once all processes
have closed the script's end.
"""

from __future__ import annotations

import _winapi
import errno
import os
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from ctypes import wintypes
from typing import Final

from serfmp.system.script_types import READ_SIZE, EventLoop, Tail
from serfmp.system.sockets import socket_pair
from serfmp.system.windows import api

assert sys.platform == "win32"

_REJECT_REMOTE_CLIENTS: Final = 0x8
_CANCEL_PERIOD: Final = 0.05

_cancel_calls: Final = api.declare("CancelIoEx", wintypes.BOOL, wintypes.HANDLE, wintypes.LPVOID, failure=None)


def start_thread(run: Callable[[], None]) -> threading.Thread:
    """Start a daemon thread. Raise OSError on failure."""
    thread = threading.Thread(target=run, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        raise OSError(errno.EAGAIN, "cannot start a thread") from None
    return thread


def _open_pipe(on_error: ExitStack) -> tuple[int, int]:
    """Create a two-way pipe and return `(our handle, the script's descriptor)`."""
    name = rf"\\.\pipe\serfmp-{os.urandom(16).hex()}"
    mode = _winapi.PIPE_ACCESS_DUPLEX | _winapi.FILE_FLAG_OVERLAPPED | _winapi.FILE_FLAG_FIRST_PIPE_INSTANCE
    # With one instance, no other program can connect after us, and we fail if one has connected before.
    ours = _winapi.CreateNamedPipe(name, mode, _REJECT_REMOTE_CLIENTS, 1, READ_SIZE, READ_SIZE, 0, _winapi.NULL)
    on_error.callback(_winapi.CloseHandle, ours)
    theirs = os.open(name, os.O_RDWR | os.O_BINARY)
    on_error.callback(os.close, theirs)
    return ours, theirs


def _read(pipe: int, size: int) -> bytes:
    """Wait for data, and return up to `size` bytes of it. Raise OSError at end of file."""
    call, _error = _winapi.ReadFile(pipe, size, overlapped=True)
    call.GetOverlappedResult(True)
    return call.getbuffer() or b""


def open_channel() -> tuple[socket.socket, int]:
    """Open a two-way channel and return `(our socket, the script's descriptor)`. Raise OSError on failure."""

    def from_script() -> None:
        with suppress(OSError):
            while data := _read(pipe, READ_SIZE):
                relay.sendall(data)
        with suppress(OSError):
            relay.shutdown(socket.SHUT_WR)

    def to_script() -> None:
        reader = None
        with suppress(OSError):
            reader = start_thread(from_script)
            while data := relay.recv(READ_SIZE):
                with suppress(OSError):  # the script has ended, which the reader passes on
                    _winapi.WriteFile(pipe, data, overlapped=True)[0].GetOverlappedResult(True)
        while reader and reader.is_alive():
            _cancel_calls(pipe, None)
            reader.join(_CANCEL_PERIOD)
        _winapi.CloseHandle(pipe)
        relay.close()

    with ExitStack() as on_error:
        pipe, theirs = _open_pipe(on_error)
        ours, relay = socket_pair()
        for end in (ours, relay):
            on_error.enter_context(end)
        start_thread(to_script)
        on_error.pop_all()
    return ours, theirs


class Input:
    """A pipe that feeds `data` to a script. Raises OSError if creation fails."""

    def __init__(self, _loop: EventLoop, data: bytes) -> None:
        self.script_end, ours = os.pipe()

        def write() -> None:
            with suppress(OSError), os.fdopen(ours, "wb") as file:  # the script may close its input
                file.write(data)

        try:
            start_thread(write)
        except OSError:
            os.close(ours)
            os.close(self.script_end)
            raise

    def close(self) -> None:
        """Do nothing: the background writer thread closes the pipe itself."""


class Output(Tail):
    """A pipe that keeps the last `limit` bytes of a script's output. Raises OSError if creation fails."""

    def __init__(self, _loop: EventLoop, limit: int) -> None:
        super().__init__(limit)
        self._lock = threading.Lock()
        self._is_open = True
        with ExitStack() as on_error:
            self._pipe, self.script_end = _open_pipe(on_error)
            start_thread(self._follow)
            on_error.pop_all()

    def watch(self) -> None:
        """Do nothing: a background thread already reads the pipe, so the event loop need not watch it."""

    def restart(self, limit: int) -> None:
        """Forget what was read, and keep the last `limit` bytes of what follows."""
        with self._lock:
            super().restart(limit)

    def read_available(self) -> None:
        """Read what the pipe contains now."""
        with self._lock, suppress(OSError):
            if self._pipe and (available := _winapi.PeekNamedPipe(self._pipe)[-2]):
                data = _read(self._pipe, available)
                if self._is_open:
                    self._keep(data)

    def is_open(self) -> bool:
        """Return False: on Windows, the agent never waits for more output after a script exits."""
        return False

    def has_filter(self, _given: Input | None) -> bool:
        """Return False: background programs that relay a script's output are not detected on Windows."""
        return False

    def finish(self) -> None:
        """Read what the pipe contains now. What other processes write later is discarded."""
        self.read_available()
        self.close()

    def close(self) -> None:
        """Discard all output from now on."""
        with self._lock:
            self._is_open = False

    def _follow(self) -> None:
        with suppress(OSError):
            while True:
                # Waiting takes no data. Otherwise `read_available` would miss what this thread has not yet kept.
                _read(self._pipe, 0)
                self.read_available()
        with self._lock:
            _winapi.CloseHandle(self._pipe)
            self._pipe = 0
