"""The clients behind `event.client` and `event.async_client` in a handler process.

Each thread, event loop and forked process gets its own client, so closing one does not abort the others' calls. An
`AsyncClient` also works in only one event loop.
"""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING, Any

from serfmp.text.addresses import TLS_SCHEME

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from serfmp.client import AsyncClient, Client
    from serfmp.handlers.async_client import ProcessClient


class ProcessClients:
    """Creates RPC clients on first use, to avoid importing the client library needlessly."""

    def __init__(self, address: str, token: str) -> None:
        self._address = address
        self._token = token
        self._blocking: dict[tuple[int, int], Client] = {}
        """The blocking clients, by process and thread."""
        self._asynchronous: dict[tuple[int, AbstractEventLoop | None], ProcessClient] = {}
        """The asyncio clients, by process and event loop."""

    def connect(self, *, is_async: bool = False) -> Client | AsyncClient:
        """Return the client of the calling thread, or of its event loop."""
        return self._connect_async() if is_async else self._connect_blocking()

    def close_blocking(self) -> None:
        """Close every thread's blocking client after a handler returns."""
        while self._blocking:
            _, client = self._blocking.popitem()
            client.close()

    def _connect_blocking(self) -> Client:
        owner = os.getpid(), threading.get_ident()
        client = self._blocking.get(owner)
        if client is None or client.is_closed:
            from serfmp.client import Client

            client = self._blocking[owner] = Client(self._address, **self._options())
        return client

    def _connect_async(self) -> AsyncClient:
        from serfmp.handlers.async_client import ProcessClient, running_loop

        owner = os.getpid(), running_loop()
        client = self._asynchronous.get(owner)
        if client is None or client.is_closed:
            # Each `asyncio.run` has a new loop, and leaves a client behind.
            for pid, loop in self._asynchronous.copy():
                if loop is not None and loop.is_closed():
                    self._asynchronous.pop((pid, loop), None)
            client = self._asynchronous[owner] = ProcessClient(self._address, **self._options())
        return client

    def _options(self) -> dict[str, Any]:
        from serfmp.client.environment import read_tls

        return {"auth": self._token, "tls": read_tls() if self._address.startswith(TLS_SCHEME) else None}
