"""The client that `async` handlers get."""

from __future__ import annotations

import asyncio

from serfmp.client.asyncio_client import AsyncClient
from serfmp.handlers.tasks import outside_calls


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs the caller; None in blocking code."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class ProcessClient(AsyncClient):
    """An `AsyncClient` that connects on its first request, because the `async_client` property cannot await."""

    async def _restore_connection(self) -> None:
        if not (self.connections or self.is_closed) and (self._connecting is None or self._connecting.done()):
            self._connecting = self._start_connecting()
        await super()._restore_connection()

    def _start_connecting(self) -> asyncio.Task[None]:
        # Not with `create_task`: background tasks share the connection, so it must outlive a call that fails.
        return asyncio.Task(outside_calls(self._try_to_connect()))

    async def __aenter__(self) -> ProcessClient:  # noqa: PYI034  the class has no subclasses
        return self

    async def __aexit__(self, *_: object) -> None:
        """Leave the connection open for other tasks."""
