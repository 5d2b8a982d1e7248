"""Starts child processes on Windows, as new interpreters with duplicated sockets.

Winsock can duplicate a socket only for an existing process. So the parent starts the child first, then sends the
socket-sharing data over stdin.

Children have no console, because closing it would kill them before the agent could leave the cluster. The parent relays
their stderr to its own console.
"""

from __future__ import annotations

import _winapi
import marshal
import msvcrt
import os
import socket
import subprocess
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import IO, Final

from serfmp.system.windows import pipes

assert sys.platform == "win32"

INTERPRETER: Final[str] = getattr(sys, "_base_executable", sys.executable)
"""Path of the real Python interpreter. A virtual environment's `sys.executable` is a launcher with a different pid."""

INTERPRETER_VARIABLES: Final[Mapping[str, str]] = (
    {} if sys.executable == INTERPRETER else {"__PYVENV_LAUNCHER__": sys.executable}
)
"""Environment variables that make a child interpreter use this process's virtual environment, if any."""

REFUSAL: Final[str] = (
    ""
    if sys.hexversion >= 0x030D0000
    else "On Windows the agent requires Python 3.13 or later, because older versions have a clock resolution of 15.6 ms"
)

KILL: Final = 9

KILLED_CODES: Final = frozenset({KILL, 15, 0xFFFFFFFF})
"""Exit codes of processes killed by `os.kill`, psutil or `Stop-Process`.

`taskkill` gives 1, which looks like a crash.
"""

_PIPE_SIZE: Final = 64 * 1024
"""Bytes that the parent can write before the child reads. Passing one socket takes 628 bytes."""


class ChildProcess:
    """A child of this process. The open handle prevents its pid from being reused."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.pid = process.pid
        self._process = process

    def poll(self) -> int | None:
        """Return the wait status, or None if the process has not exited."""
        code = self._process.poll()
        return None if code is None else code << 8

    def signal(self, number: int) -> None:
        """Kill the process immediately, with `number` as its exit code."""
        with suppress(OSError):  # it is exiting
            os.kill(self.pid, number)


def start_program(command: list[str], descriptors: Collection[int]) -> ChildProcess:
    """Start a child interpreter, and send it copies of these sockets. It must call `renumbered` to receive them."""
    handles = _winapi.CreatePipe(None, _PIPE_SIZE)
    reader, writer = (msvcrt.open_osfhandle(handle, os.O_NOINHERIT) for handle in handles)
    try:
        process = subprocess.Popen(
            command,
            stdin=reader,
            stdout=subprocess.DEVNULL,  # an interpreter cannot start while a write to its output blocks
            stderr=subprocess.PIPE if os.isatty(2) else None,
            bufsize=0,
            env={**os.environ, **INTERPRETER_VARIABLES},
            creationflags=subprocess.DETACHED_PROCESS,
        )
        try:
            if process.stderr is not None:
                pipes.start_thread(partial(_copy_errors, process.stderr))
            # Shared memory has negative numbers, and is opened by name.
            os.write(writer, marshal.dumps({each: _share(each, process.pid) for each in descriptors if each >= 0}))
        except OSError:
            process.kill()
            raise
    finally:
        os.close(reader)
        os.close(writer)
    return ChildProcess(process)


def _copy_errors(pipe: IO[bytes]) -> None:
    with pipe:
        while data := pipe.read(_PIPE_SIZE):
            with suppress(OSError):  # the console is closed; reading goes on, so that the child never waits
                os.write(2, data)


def _share(descriptor: int, pid: int) -> bytes:
    borrowed = socket.socket(fileno=descriptor)
    try:
        return borrowed.share(pid)
    finally:
        borrowed.detach()


def renumbered() -> dict[int, int]:
    """Map each socket's descriptor in the parent to its descriptor here. Raise EOFError if the parent has died."""
    shared: dict[int, bytes] = marshal.load(sys.stdin.buffer)  # noqa: S302  from the parent
    return {number: socket.fromshare(description).detach() for number, description in shared.items()}
