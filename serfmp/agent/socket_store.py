"""Passes the sockets for DNS and HTTP to the next agent through systemd, so that a restart refuses no client.

Requests wait in the kernel's queues meanwhile. systemd's file descriptor store holds the sockets only during a restart,
until the next agent takes them. If that agent fails to start, the sockets close with it. Clients are then refused
immediately and try another server, instead of waiting for an answer that never comes.

Sockets are stored only if `$FDSTORE` is nonzero. systemd 254 and later set it automatically.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from serfmp.system.sockets import send_descriptors, unix_socket

NAME: Final = "listener"
"""The name of the agent's sockets in systemd's file descriptor store."""

FIRST_DESCRIPTOR: Final = 3
"""The first descriptor number that systemd uses for passed sockets (`SD_LISTEN_FDS_START`)."""

WAIT_S: Final = 2.0
"""Maximum seconds to wait for systemd to process a notification."""


class SocketStore:
    """Passes listening sockets between agent runs through systemd. Create it before binding any other socket."""

    def __init__(self) -> None:
        self._address = os.environ.get("NOTIFY_SOCKET", "")
        self._is_offered = os.environ.pop("FDSTORE", "0") != "0"
        self.inherited: list[socket.socket] = []
        """The sockets of the previous agent."""
        names = os.environ.get("LISTEN_FDNAMES", "").split(":")
        if os.environ.get("LISTEN_PID") != str(os.getpid()) or NAME not in names:
            return
        for variable in ("LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"):
            os.environ.pop(variable, None)
        for descriptor, name in enumerate(names, FIRST_DESCRIPTOR):
            if name == NAME:
                os.set_inheritable(descriptor, False)
                self.inherited.append(socket.socket(fileno=descriptor))
        self._notify(f"FDSTOREREMOVE=1\nFDNAME={NAME}")

    def hand_to_systemd(self, descriptors: Sequence[int]) -> None:
        """Ask systemd to keep these sockets open across an agent restart."""
        if self._is_offered and descriptors:
            self._notify(f"FDSTORE=1\nFDNAME={NAME}", descriptors)

    def _notify(self, message: str, descriptors: Sequence[int] = ()) -> None:
        """Send a message to systemd, and wait until systemd has processed it.

        Errors are ignored, because a restarted agent that inherits no sockets binds its own.
        """
        with suppress(OSError), unix_socket(socket.SOCK_DGRAM) as channel:
            channel.settimeout(WAIT_S)
            channel.connect(f"\0{self._address[1:]}" if self._address.startswith("@") else self._address)
            send_descriptors(channel, message.encode(), descriptors)
            # systemd closes the descriptor of a barrier when it has handled all earlier messages.
            ours, theirs = socket.socketpair()
            with ours:
                with theirs:
                    send_descriptors(channel, b"BARRIER=1", [theirs.fileno()])
                ours.settimeout(WAIT_S)
                ours.recv(1)
