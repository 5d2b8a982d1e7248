"""The client that `async` handlers get."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeVar

from serfmp.client.asyncio_client import AsyncClient
from serfmp.handlers.tasks import outside_calls

if TYPE_CHECKING:
    from serfmp.client.calls import CommandCall

_T = TypeVar("_T")


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs the caller; None in blocking code."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class HostClient(AsyncClient):
    """Connects at its first request, because the attribute of an event cannot wait."""

    _connecting: asyncio.Task[object] | None = None

    @property
    def is_spent(self) -> bool:
        """Whether the connection has failed or ended, so that a new client is needed."""
        return self._connecting is not None and self._connecting.done() and self.lost is not None

    async def do(self, request: CommandCall[object, _T]) -> _T:
        """Connect if necessary, send a request and return its result."""
        if self._connecting is None:
            # Not with `create_task`: background tasks share the connection, so it must outlive a call that fails.
            self._connecting = asyncio.Task(outside_calls(self.connect()))
        if asyncio.current_task() is not self._connecting:  # the handshake is a request too
            await asyncio.shield(self._connecting)
        return await super().do(request)

    async def __aenter__(self) -> HostClient:  # noqa: PYI034  the class has no subclasses
        return self

    async def __aexit__(self, *_: object) -> None:
        """Leave the connection open for other tasks."""
