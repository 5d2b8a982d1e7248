"""The asyncio client. One connection to an agent, shared by any number of tasks of one event loop.

The agent processes the calls of all tasks one after another. After a call has run out of time or its task was
cancelled, the client can still be used: a late answer is ignored.

Records are read all the time and queued for their subscription. Those that arrived before the connection was lost can
still be taken.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from typing import Any, ClassVar, Final, Self, TypeVar

import serfmp.client
from serfmp.client import calls
from serfmp.client.calls import CALL_LIMIT_S, CommandCall
from serfmp.client.dial import DEFAULT_ADDRESS, DIAL_TIMEOUT_S, dial_socket
from serfmp.client.errors import ClientError, ConnectError, ConnectionLostError, ProtocolError
from serfmp.client.protocol import READ_SIZE, BaseClient, Records
from serfmp.client.records import QueryAnswer
from serfmp.client.tls import Tls, explain_failure, prepare

TLS_SHUTDOWN_TIMEOUT_S: Final = 2.0
"""Seconds to wait for the agent's TLS `close_notify` when the client closes."""

A = TypeVar("A")
T = TypeVar("T")


class AsyncRecords(Records[T]):
    """The records of a subscription: an asynchronous iterator, and a context manager that ends the subscription."""

    _client: AsyncClient

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        record = await self.next_record(None)
        if record is None:
            raise StopAsyncIteration
        return record

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        with contextlib.suppress(ClientError):
            await self.close()

    async def next_record(self, limit_s: float | None) -> T | None:
        """Return the next record, or None after `limit_s` seconds (None: no limit) or when there are no further ones.

        Raise `ConnectionLostError` when the connection has ended and all records have been taken.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await self._client.wait(self)
        return self.take()

    async def close(self) -> None:
        """End the subscription. Records that have arrived can still be taken."""
        if self.end():
            await self._client.do(calls.stop(self.sequence))


class AsyncQuery(AsyncRecords[QueryAnswer]):
    """The answers to a query. Iterating ends when the query is done. Closing it does not end the query itself."""


class AsyncClient(BaseClient):
    """A connection to an agent, opened and closed by `async with`. It has the methods of `Client`, as coroutines."""

    record_types: ClassVar[dict[str, type[Records[object]]]] = {
        "stream": AsyncRecords,
        "monitor": AsyncRecords,
        "query": AsyncQuery,
        "value-watch": AsyncRecords,
    }
    is_async = True

    def __init__(
        self,
        address: str = DEFAULT_ADDRESS,
        *,
        auth: str = "",
        limit_s: float | None = CALL_LIMIT_S,
        tls: Tls | ssl.SSLContext | None = None,
    ) -> None:
        super().__init__(address, limit_s, tls)
        self.lost = ConnectError("the client is not connected; use it as a context manager")
        self._auth = auth
        self._reader: asyncio.Task[None] | None = None
        self._writer: asyncio.StreamWriter | None = None

    async def connect(self) -> Self:
        """Connect and authenticate. `async with` does this."""
        if self._writer is not None:
            raise ConnectError("a client can connect only once; make a new one")
        reader, self._writer = await self._open()
        self.lost = None
        self._reader = asyncio.create_task(self._read(reader), name=f"serfmp client of {self._address}")
        try:
            await self.do(calls.handshake())
            if self._auth:
                await self.do(calls.auth(self._auth))
        except BaseException:
            await self.close()
            raise
        return self

    __aenter__ = connect

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connection, which ends all calls and subscriptions, and the results of the next two methods."""
        self._lose(ConnectionLostError("client closed"))
        for link in self._links:
            link.stop()
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.gather(self._reader, return_exceptions=True)
        if self._writer is not None:
            with contextlib.suppress(OSError):
                await self._writer.wait_closed()
        for link in self._links:
            await asyncio.to_thread(link.close)

    def register(self, name: str, **keys: Any) -> serfmp.client.AsyncRegistration:
        """See `Client.register`. Use the result with `async with`, or await it."""
        from serfmp.client.asyncio_services import AsyncRegistration
        from serfmp.client.held_registration import RegistrationLink

        link = RegistrationLink(self._connect_again, name, keys)
        self._add_link(link)
        return AsyncRegistration(link)

    def watch_service(self, name: str, *, passing: bool = True) -> serfmp.client.AsyncServiceWatch:
        """See `Client.watch_service`. Use the result with `async with`, or await it."""
        from serfmp.client.asyncio_services import AsyncServiceWatch
        from serfmp.client.service_watch import WatchLink

        link = WatchLink(self._connect_again, name, passing=passing)
        self._add_link(link)
        return AsyncServiceWatch(link)

    async def do(self, request: CommandCall[object, A]) -> A:
        """Send a request and return its result."""
        data = self._begin(request)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(request.limit_s):
                    await self._send(data)
                    await self.wait(request)
        except asyncio.CancelledError:
            request.records = None  # the late ones are ignored
            self.subscriptions.pop(request.sequence, None)
            raise
        result: A = request.finish()
        return result

    async def wait(self, expected: CommandCall[object, object] | Records[object]) -> None:
        """Wait until an answer or a record has arrived."""
        while not expected.is_ready:
            if self.lost is not None:
                raise self.lost
            expected.changed = expected.changed or asyncio.Event()
            expected.changed.clear()
            await expected.changed.wait()

    async def _send(self, data: bytes) -> None:
        """Send data. If the agent does not read it in time, the connection is lost."""
        if self._writer is not None:
            self._writer.write(data)
            try:
                async with asyncio.timeout(DIAL_TIMEOUT_S):
                    await self._writer.drain()
            except OSError as error:  # TimeoutError is a subclass
                self._lose(error)

    async def _read(self, reader: asyncio.StreamReader) -> None:
        """Process received data until the connection ends."""
        reason: Exception | None = None
        try:
            while data := await reader.read(READ_SIZE):
                self._receive(data)
        except (OSError, ProtocolError) as error:
            reason = error
        except asyncio.CancelledError:
            # As at the end of `asyncio.run`. Later requests would wait for answers that nobody reads.
            self._lose(ConnectionLostError("the event loop or the call in which the client has connected has ended"))
            raise
        self._lose(reason)

    def _lose(self, error: Exception | None) -> None:
        self.lost = self.lost or self._explain_end(error)
        for expected in (*self._requests.values(), *self.subscriptions.values()):
            expected.wake()
        if self._writer is not None:
            self._writer.close()

    async def _open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the agent. Raise `ConnectError`."""
        if not self._uses_tls:
            return await asyncio.open_connection(sock=await self._dial())
        context, name = await asyncio.to_thread(prepare, self._address, self._tls or Tls())
        connection = await self._dial()
        try:
            return await asyncio.open_connection(
                sock=connection,
                ssl=context,
                server_hostname=name,
                ssl_handshake_timeout=DIAL_TIMEOUT_S,
                ssl_shutdown_timeout=TLS_SHUTDOWN_TIMEOUT_S,
            )
        except OSError as error:
            connection.close()
            raise explain_failure(error, self._address, name) from None

    async def _dial(self) -> socket.socket:
        """Connect in a thread. The connection is closed if the task is cancelled meanwhile."""
        dialing = asyncio.get_running_loop().run_in_executor(None, dial_socket, self._address)
        try:
            return await asyncio.shield(dialing)
        except asyncio.CancelledError:
            dialing.add_done_callback(_close_result)
            raise


def _close_result(dialed: asyncio.Future[socket.socket]) -> None:
    if dialed.exception() is None:
        dialed.result().close()
