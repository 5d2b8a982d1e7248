"""Builds a long answer in steps, between which the process answers DNS and other requests.

One answer is built at a time, which limits the memory. Requests for the same answer share it, unless the catalog has
changed since it was begun: a client must see its own write. Other long ones wait their turn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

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

    def request(
        self,
        request: HttpRequest,
        key: str,
        index: int,
        steps: Iterator[bytes],
        respond: Callable[[bytes], HttpResponse] = json_response,
    ) -> HttpResponse | Wait:
        """Start building a response from `steps`, and return a `Wait` unless one step is enough.

        After the wait, `request.result` holds the response if it is ready. Otherwise, call this method again.
        """
        is_begun = bool(self._requests) and key == self._name[0]
        if not is_begun and (body := next(steps)):
            return respond(body)
        if not self._requests:
            self._name = key, index
            self._loop.call_soon(lambda: self._continue(steps, respond))
        if self._name == (key, index) and not any(other is request for other in self._requests):
            self._requests.append(request)
        return _WAIT

    def _continue(self, steps: Iterator[bytes], respond: Callable[[bytes], HttpResponse]) -> None:
        if not (body := next(steps)):
            self._loop.call_soon(lambda: self._continue(steps, respond))
            return
        requests, self._requests = self._requests, []
        for request in requests:
            request.result = respond(body)
        self._wake(_WAIT.topic)
