"""Lets the kernel notice that the host at the other end of an idle connection has vanished."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Final

_OPTIONS: Final = {"TCP_KEEPIDLE": 5, "TCP_KEEPALIVE": 5, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 5}
"""The connection fails after 15 s of silence. `TCP_KEEPALIVE` is the name of `TCP_KEEPIDLE` on macOS."""


def keep_alive(descriptor: int) -> None:
    """Send probes on a TCP connection while it is idle. The other kernel answers them, however busy its program is."""
    with suppress(OSError):  # a unix socket lacks these options, and needs none
        connection = socket.socket(fileno=descriptor)
        try:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _OPTIONS.items():
                if hasattr(socket, name):
                    connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        finally:
            connection.detach()
