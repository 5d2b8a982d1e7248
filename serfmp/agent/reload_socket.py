"""The unix socket through which systemd reloads the agent (`serfmp reload -pid`).

A signal could not report the result, and RPC may require credentials. The socket is in systemd's `RuntimeDirectory=`,
and admits only root and the agent's user. Connecting triggers a reload. The response is a line with `ok` or `failed`,
followed by the reload's output.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from serfmp.agent.sockets import UnixListener
from serfmp.model.questions import Reloaded
from serfmp.system.sockets import unix_socket

if TYPE_CHECKING:
    from serfmp.agent.reload import Answer
    from serfmp.process.loop import Loop

ACCEPT_PAUSE_S: Final = 1.0
"""Seconds to pause after `accept` fails. An error such as running out of descriptors would recur immediately."""


def socket_path(pid: int) -> str:
    """Return the reload socket path of the agent with this pid; empty if `$RUNTIME_DIRECTORY` is not set."""
    directory = os.environ.get("RUNTIME_DIRECTORY", "").partition(os.pathsep)[0]
    return f"{directory}/reload.{pid}" if directory else ""


class ReloadSocket(UnixListener):
    """A unix socket that serves reload requests, one at a time.

    `reload` receives a callback for sending the result. Raises OSError if binding fails.
    """

    def __init__(self, loop: Loop, path: str, reload: Callable[[Answer], None]) -> None:
        super().__init__(path, mode=0o600)
        self.socket.setblocking(False)
        self._loop = loop
        self._reload = reload
        self._listen()

    def restore(self) -> None:
        """Recreate the removed socket and register it with the event loop."""
        self._loop.remove(self.socket)
        super().restore()
        self._listen()

    def _listen(self) -> None:
        self._loop.remove(self.socket)  # `restore` may have added it during a reload
        self._loop.add(self.socket, self._accept)

    def _accept(self, _events: int) -> None:
        # Further clients wait in the kernel's queue.
        self._loop.remove(self.socket)
        try:
            connection, _address = self.socket.accept()
        except OSError:
            self._loop.call_later(ACCEPT_PAUSE_S, self._listen)
        else:
            self._reload(partial(self._answer, connection))

    def _answer(self, connection: socket.socket, result: Reloaded) -> None:
        text = "\n".join(["ok" if result.ok else "failed", *result.lines])
        with connection, suppress(OSError):
            # Output beyond the kernel's buffer is cut off. The log has all of it.
            connection.setblocking(False)
            connection.send(text.encode(errors="backslashreplace"))
            # A process that was forked meanwhile may have a copy of the descriptor.
            connection.shutdown(socket.SHUT_RDWR)
        self._listen()


def request_reload(path: str, limit_s: float | None) -> Reloaded:
    """Reload the agent listening at `path` and return the result. Raise OSError if communication fails."""
    with unix_socket() as connection:
        connection.settimeout(limit_s)
        connection.connect(path)
        with connection.makefile("rb") as answer:
            verdict, *lines = answer.read().decode(errors="replace").split("\n")
    if not verdict:
        return Reloaded(False, ["the agent exited during the reload"])
    return Reloaded(verdict == "ok", lines)
