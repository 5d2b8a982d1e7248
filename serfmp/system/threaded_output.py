"""Output through a writer thread, for macOS, which cannot poll a terminal, and Windows, which polls only sockets."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from queue import SimpleQueue
from typing import Final

from serfmp.system.polling import READ, Waker

THREAD_CHUNK: Final = 64 * 1024
"""Maximum number of bytes passed to the writer thread in one chunk."""

RETRY_PAUSE: Final = 0.01
"""Seconds before retrying a write that would block. Another program may have made the descriptor non-blocking."""


class Output:
    """Writes to a descriptor from a thread, so callers never block. See `serfmp.system.output` for the interface."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._chunks: SimpleQueue[bytearray] = SimpleQueue()
        self._idle = threading.Event()
        self._idle.set()
        self._waker = Waker()
        threading.Thread(target=self._run, name="output", daemon=True).start()

    def offer(self, data: bytearray) -> int:
        """Accept as much of `data` as possible without blocking. Return the number of bytes accepted."""
        self._waker.clear()
        if not data or not self._idle.is_set():
            return 0
        # A console takes only whole characters, so a chunk ends with a line if it can.
        size = len(data) if len(data) <= THREAD_CHUNK else data.rfind(b"\n", 0, THREAD_CHUNK) + 1 or THREAD_CHUNK
        self._idle.clear()
        self._chunks.put(data[:size])
        return size

    def room_signal(self) -> tuple[int, int]:
        """Return the descriptor and event to poll for, to learn when `offer` may accept more data."""
        return self._waker.fileno(), READ

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` until `offer` can accept more data."""
        self._idle.wait(seconds)

    finish = wait
    """Waits up to `seconds` until all accepted data has been written."""

    def _run(self) -> None:
        while True:
            chunk = self._chunks.get()
            # Unlike `os.write`, a file object converts UTF-8 for a console of Windows.
            with suppress(OSError), open(self._descriptor, "wb", buffering=0, closefd=False) as file:
                while chunk:
                    written = file.write(chunk)
                    if written:
                        del chunk[:written]
                    else:
                        time.sleep(RETRY_PAUSE)
            self._idle.set()
            self._waker.wake()
