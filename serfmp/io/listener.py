"""Accepts connections for the servers of an agent."""

from __future__ import annotations

import errno
import math
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from serfmp.process.loop import Loop
from serfmp.system.keepalive import keep_alive

SHORTAGE_PAUSE: Final = 0.1
"""Seconds to stop accepting connections after the process runs out of file descriptors or memory."""

_RESET: Final = frozenset({errno.ECONNABORTED, errno.ECONNRESET, errno.ENOTCONN})
"""The errors from `accept()` on macOS, Windows and Wine that mean that the client already reset the connection."""


class Listener:
    """Calls `on_connection(socket, address)` for each connection to a listening socket.

    The address begins with host and port; on a unix socket it means nothing. If the process has no descriptor or memory
    left, `on_shortage(error)` is called. Connections then wait in the kernel's queue and do not wake the loop.

    With `no_delay`, TCP connections send small writes immediately, and detect a client that has vanished.
    """

    def __init__(
        self,
        loop: Loop,
        listener: socket.socket,
        on_connection: Callable[[socket.socket, tuple[str, int]], None],
        on_shortage: Callable[[OSError], None] | None = None,
        *,
        per_iteration: int,
        no_delay: bool = False,
    ) -> None:
        self._loop = loop
        self._listener = listener
        self._on_connection = on_connection
        self._on_shortage = on_shortage
        self._per_iteration = per_iteration
        self._is_tcp = listener.family in {socket.AF_INET, socket.AF_INET6}
        self._no_delay = no_delay and self._is_tcp
        self._started = False
        self.accepted_at = -math.inf
        """Monotonic time at which the last connection was accepted."""
        listener.setblocking(False)

    def start(self) -> None:
        """Accept connections from now on."""
        self._started = True
        self._loop.add(self._listener, self._accept)

    def stop(self) -> None:
        """Accept no more connections. The socket stays open."""
        self._started = False
        self._loop.remove(self._listener)

    def _accept(self, _events: int) -> None:
        for _ in range(self._per_iteration):
            try:
                connection, address = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in _RESET:
                    continue
                self._loop.remove(self._listener)
                self._loop.call_later(SHORTAGE_PAUSE, self._resume)
                if self._on_shortage is not None:
                    self._on_shortage(error)
                return
            if self._is_tcp and not address:  # macOS also shows a reset this way
                connection.close()
                continue
            if self._no_delay:
                with suppress(OSError):  # macOS refuses options after a reset; the first read reports it
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    keep_alive(connection)
            self.accepted_at = self._loop.clock()
            self._on_connection(connection, address)

    def _resume(self) -> None:
        if self._started:
            self._loop.add(self._listener, self._accept)
