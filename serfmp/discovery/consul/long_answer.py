"""Builds a long answer in steps, between which the process answers DNS and other requests.

One answer is built at a time, which limits the memory. Requests for the same answer share it, unless the catalog has
changed since it was begun: a client must see its own write. Other requests wait their turn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from serfmp.discovery.consul.query import add_index
from serfmp.discovery.http.answers import json_response
from serfmp.io.http_messages import HttpRequest, HttpResponse, Wait
from serfmp.process.loop import Loop

_WAIT: Final = Wait("long answer", 60.0)


class LongAnswer:
    """Builds one large HTTP response at a time, in steps. Calls `wake` when the response is ready."""

    def __init__(self, loop: Loop, wake: Callable[[str], None]) -> None:
        self._loop = loop
        self._wake = wake
        self._name = "", 0
        self._requests: list[HttpRequest] = []

    def request(self, request: HttpRequest, key: str, index: int, steps: Iterator[bytes]) -> HttpResponse | Wait:
        """Start building a response from `steps`, and return a `Wait` unless one step is enough.

        After the wait, `request.result` holds the response if it is ready. Otherwise, call this method again.
        """
        if not self._requests:
            if body := next(steps):
                return json_response(body)
            self._name = key, index
            self._loop.call_soon(lambda: self._continue(steps))
        if self._name == (key, index) and not any(other is request for other in self._requests):
            self._requests.append(request)
        return _WAIT

    def _continue(self, steps: Iterator[bytes]) -> None:
        if not (body := next(steps)):
            self._loop.call_soon(lambda: self._continue(steps))
            return
        requests, self._requests = self._requests, []
        for request in requests:
            request.result = add_index(json_response(body), self._name[1])
        self._wake(_WAIT.topic)
