"""Configures TCP keepalive probes. The peer's kernel answers them even when the application is busy.

They keep firewalls and NAT gateways from forgetting the connection, and reveal that the other host has vanished.
"""

from __future__ import annotations

import _socket  # as in `serfmp.client.dial`
from contextlib import suppress
from typing import Final

_TOLERANT: Final = {"TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPINTVL": 15, "TCP_KEEPCNT": 9}
"""Socket options that drop a connection after 150 s of silence. `TCP_KEEPALIVE` is macOS's `TCP_KEEPIDLE`."""

_STRICT: Final = {"TCP_KEEPIDLE": 5, "TCP_KEEPALIVE": 5, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 5}
"""Socket options that drop a connection after 15 s of silence."""


def keep_alive(connection: _socket.socket, options: dict[str, int] = _TOLERANT) -> None:
    """Enable TCP keepalive. The default options tolerate a short network outage. Raise OSError on failure."""
    connection.setsockopt(_socket.SOL_SOCKET, _socket.SO_KEEPALIVE, 1)
    for name, value in options.items():
        if hasattr(_socket, name):
            connection.setsockopt(_socket.IPPROTO_TCP, getattr(_socket, name), value)


def detect_loss_quickly(descriptor: int) -> None:
    """Let a connection fail soon after its peer has vanished. Use it where the client reconnects automatically."""
    with suppress(OSError):  # a unix socket lacks these options, and needs none
        connection = _socket.socket(fileno=descriptor)
        try:
            keep_alive(connection, _STRICT)
        finally:
            connection.detach()
