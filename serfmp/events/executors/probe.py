"""Runs TCP and HTTP checks as sockets in the worker's event loop.

A TCP check succeeds when the connection is accepted. An HTTP check sends `GET`, and succeeds with a status from 200 to
299; it follows no redirect. It reads the whole response, because servers log an error if a client leaves before that.
"""

import errno
import os
import socket
from collections.abc import Callable, Collection
from typing import Annotated, Final

import h11

from serfmp.bound import Bound
from serfmp.errors import system_error_text
from serfmp.events.executors import StartError
from serfmp.events.invocation import Invocation, Tick
from serfmp.events.results import TAIL, Result
from serfmp.model.handler_specs import HandlerSpec, SocketProbe
from serfmp.process.loop import READ, WRITE, Loop
from serfmp.wire.address import join_host_port

RESPONSE_LIMIT: Final[Annotated[int, Bound("the status decides, and the rest is not read")]] = 64 * 1024
"""Maximum number of bytes that an HTTP check reads."""

_READ_SIZE: Final = 4096
"""Bytes per loop iteration. They may be 700 chunks, which take h11 some milliseconds."""

_CONNECTING: Final = frozenset({0, errno.EINPROGRESS, 10035})
"""Results of `connect_ex` that are no failure. The last is WSAEWOULDBLOCK of Windows."""


class ProbeExecutor:
    """Starts TCP and HTTP checks."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop

    def start(self, invocation: Invocation, on_end: Callable[[Result], None]) -> "ProbeRun":
        """Begin to connect to the service of a tick."""
        tick, action = invocation.event, invocation.spec.action
        if not isinstance(tick, Tick) or not isinstance(action, SocketProbe):
            raise StartError("a probe can only be the check of a service")
        try:
            return ProbeRun(self._loop, tick.address, tick.port, action.path, on_end)
        except OSError as error:
            raise StartError(_describe("connect to", join_host_port(tick.address, tick.port), error)) from None

    def retain(self, specs: Collection[HandlerSpec]) -> None:
        """Do nothing: each run has a connection of its own."""


class ProbeRun:
    """One connection to a service. The constructor raises `OSError` if it fails at once."""

    pid = 0

    def __init__(self, loop: Loop, host: str, port: int, path: str, on_end: Callable[[Result], None]) -> None:
        self._loop = loop
        self._on_end = on_end
        self._target = join_host_port(host, port)
        self._path = path
        self._started_at = loop.clock()
        self._http: h11.Connection | None = None
        """None until the connection has been accepted."""
        self._unsent = b""
        self._received = 0
        self._response: h11.Response | None = None
        self._body = b""
        self._socket = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        try:
            self._socket.setblocking(False)
            if (number := self._socket.connect_ex((host, port))) not in _CONNECTING:
                raise OSError(number, os.strerror(number))
            loop.add(self._socket, self._on_ready, WRITE)
        except OSError:
            self._socket.close()
            raise

    def progress(self) -> Result:
        """Return the beginning of the body, and the duration until now."""
        return self._result(None, "")

    def stop(self, _grace: float, _reason: str, /) -> None:
        """Close the connection, and fail with the step that was not completed."""
        missing = "connection to" if self._http is None else "complete response from"
        self._end(f"no {missing} {self._target}")

    def _on_ready(self, _events: int) -> None:
        try:
            error = self._connect() if self._http is None else self._exchange(self._http)
        except BlockingIOError:
            return
        except OSError as fault:
            error = _describe("connect to" if self._http is None else "request to", self._target, fault)
        except h11.RemoteProtocolError as fault:
            if self._received:
                error = f"invalid HTTP response from {self._target}: {str(fault)[:100]}"
            else:
                error = f"{self._target} closed the connection without a response; does it expect TLS?"
        if error is not None:
            self._end(error)

    def _connect(self) -> str | None:
        """Continue after the handshake. Like `_exchange`, return None until the run has ended, then its error or ''."""
        if number := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(number, os.strerror(number))
        # If nothing listens on a port of the ephemeral range, the kernel may connect the socket to itself.
        if self._socket.getsockname() == self._socket.getpeername():
            raise OSError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        if not self._path:
            return ""
        http = self._http = h11.Connection(h11.CLIENT, RESPONSE_LIMIT)
        headers = [("Host", self._target), ("User-Agent", "serfmp-check"), ("Accept", "*/*"), ("Connection", "close")]
        self._unsent = http.send(h11.Request(method="GET", target=self._path, headers=headers))
        self._unsent += http.send(h11.EndOfMessage())
        return self._exchange(http)

    def _exchange(self, http: h11.Connection) -> str | None:
        if self._unsent:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
            if not self._unsent:
                self._loop.change(self._socket, READ)
            return None
        data = self._socket.recv(_READ_SIZE)
        self._received += len(data)
        http.receive_data(data)
        while (event := http.next_event()) is not h11.NEED_DATA:
            if isinstance(event, h11.Response):
                self._response = event
            elif isinstance(event, h11.Data):
                self._body += event.data[: TAIL - len(self._body)]
            elif not isinstance(event, h11.InformationalResponse):
                return self._judge()
        return self._judge() if self._received >= RESPONSE_LIMIT else None

    def _judge(self) -> str:
        if self._response is None:
            return f"invalid HTTP response from {self._target}: no status in {self._received} bytes"
        status, reason = self._response.status_code, self._response.reason[:100].decode("ascii", "replace")
        return "" if status // 100 == 2 else f"HTTP status {status} {reason}".rstrip()

    def _result(self, code: int | None, error: str) -> Result:
        seconds = self._loop.clock() - self._started_at
        return Result(code, error=error, output=self._body, output_size=len(self._body), seconds=seconds)

    def _end(self, error: str) -> None:
        self._loop.remove(self._socket)
        self._socket.close()
        self._on_end(self._result(None if error else 0, error))


def _describe(step: str, target: str, error: OSError) -> str:
    return f"{step} {target}: {system_error_text(error)}"
