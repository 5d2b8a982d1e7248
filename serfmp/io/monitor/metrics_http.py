"""A small HTTP server for Prometheus and health checks.

It serves GET and HEAD requests, one per connection, on a loopback address or a unix socket. Clients cannot use up
resources: connections, the size of requests and their duration are limited, and nothing blocks. If there are too many
connections, the idlest one is closed (`serfmp.io.connection_slots`), first one without a request.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Annotated, Final

import msgspec

from serfmp.bound import Bound
from serfmp.io.connection_slots import ConnectionSlots
from serfmp.io.listener import Listener
from serfmp.process.loop import READ, WRITE, Loop

CLIENT_LIMIT: Final[Annotated[int, Bound("new connections are closed", "serfmp.http.refused")]] = 32
"""Maximum number of connections to the metrics server."""

HEAD_LIMIT: Final[Annotated[int, Bound("the connection is closed", "serfmp.http.refused")]] = 8192
"""Maximum number of bytes of a request to the metrics server. Bodies are not read."""

FIRST_BYTES_LIMIT: Final = 2.0
"""Seconds within which a request must begin."""

TIME_LIMIT: Final = 10.0
"""Maximum seconds for a request and its response."""

TEXT_AGE: Final = 0.5
"""Seconds for which the text of a page is cached."""

ACCEPTS_PER_ITERATION: Final = 16
"""Maximum number of connections accepted in one loop iteration."""

PLAIN: Final = "text/plain; charset=utf-8"


class Page(msgspec.Struct, frozen=True):
    """A response."""

    status: int
    body: str
    kind: str = PLAIN


class MetricsServer:
    """Serves `pages`: functions that return the page of a path."""

    def __init__(
        self, loop: Loop, listener: socket.socket, pages: Mapping[str, Callable[[], Page]], counters: Counter[str]
    ) -> None:
        self._loop = loop
        self._pages = pages
        self._counters = counters
        self._cache: dict[str, tuple[float, Page]] = {}
        self._clients: ConnectionSlots[_Client] = ConnectionSlots(CLIENT_LIMIT, self._evict, levels=2)
        Listener(loop, listener, self._accept, per_iteration=ACCEPTS_PER_ITERATION).start()

    def _accept(self, sock: socket.socket, _address: object) -> None:
        self._clients.make_room(local=True)
        self._clients.add(_Client(self._loop, sock, self._answer, self._clients.remove), local=True)

    def _evict(self, client: _Client) -> bool:
        self._counters["serfmp.http.refused"] += 1
        client.close()
        return True

    def _answer(self, client: _Client, head: bytes) -> bytes:
        """Return the response to a request."""
        from http import HTTPStatus  # most agents do not need it

        self._clients.touch(client, 1)
        self._counters["serfmp.http.requests"] += 1
        method, page = self._page(head)
        body = page.body.encode("utf-8", "replace")
        headers = (
            f"HTTP/1.1 {page.status} {HTTPStatus(page.status).phrase}\r\nContent-Type: {page.kind}\r\n"
            f"Content-Length: {len(body)}\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n"
        )
        return headers.encode() + (b"" if method == "HEAD" else body)

    def _page(self, head: bytes) -> tuple[str, Page]:
        """Return the method of a request, and the page for it."""
        if len(head) > HEAD_LIMIT:
            return "", Page(431, "The request is too long.\n")
        words = head.split(b"\n", 1)[0].rstrip(b"\r").decode("ascii", "replace").split(" ")
        if len(words) != 3 or not words[2].startswith("HTTP/1."):
            return "", Page(400, "This is no HTTP request.\n")
        method, target, _ = words
        path = target.partition("?")[0]
        if method not in {"GET", "HEAD"}:
            return method, Page(405, "Only GET and HEAD are served here.\n")
        make = self._pages.get(path)
        if make is None:
            return method, Page(404, f"There is {', '.join(self._pages)}.\n")
        now = self._loop.clock()
        cached = self._cache.get(path)
        if cached is None or now - cached[0] > TEXT_AGE:
            cached = self._cache[path] = (now, make())
        return method, cached[1]


class _Client:
    """A connection. `answer(client, request)` returns the response."""

    def __init__(
        self,
        loop: Loop,
        sock: socket.socket,
        answer: Callable[[_Client, bytes], bytes],
        on_close: Callable[[_Client], None],
    ) -> None:
        self._loop = loop
        self._sock = sock
        self._answer = answer
        self._on_close = on_close
        self._in = b""
        self._out = b""
        self._is_answered = False
        sock.setblocking(False)
        loop.add(sock, self._handle)
        self._timer = loop.call_later(FIRST_BYTES_LIMIT, self.close)

    def _handle(self, _events: int) -> None:
        try:
            if self._out:
                self._write()
            else:
                self._read()
        except BlockingIOError:
            return
        except OSError:
            self.close()

    def _read(self) -> None:
        data = self._sock.recv(HEAD_LIMIT)
        if not data:
            self.close()
        elif not self._is_answered:
            if not self._in:
                self._timer.cancel()
                self._timer = self._loop.call_later(TIME_LIMIT, self.close)
            self._in += data
            if b"\r\n\r\n" in self._in or b"\n\n" in self._in or len(self._in) > HEAD_LIMIT:
                self._is_answered = True
                self._out = self._answer(self, self._in)
                self._loop.change(self._sock, WRITE)
                self._write()

    def _write(self) -> None:
        self._out = self._out[self._sock.send(self._out) :]
        if not self._out:
            # Read until the client closes the connection. If unread data is left, a reset may overtake the response.
            self._sock.shutdown(socket.SHUT_WR)
            self._loop.change(self._sock, READ)

    def close(self) -> None:
        """Close the connection."""
        self._timer.cancel()
        self._loop.remove(self._sock)
        self._sock.close()
        self._on_close(self)
