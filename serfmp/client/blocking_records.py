"""The streams, monitors and queries of the blocking client.

A forked child, such as a daemonized program, may keep reading these objects, but cannot use its parent's connections.
So streams and monitors resubscribe when the child first reads them. Queries cannot be resent, because their handlers
would run twice. Instead, `os.fork` blocks for up to `FORK_WAIT_S` to collect the answers to each query that the forking
thread has sent but not begun to read.
"""

# ruff: noqa: SLF001  users see `Client`, so the steps that only its subscriptions take are private

from __future__ import annotations

import _thread
import sys
import time
from contextlib import suppress
from typing import Final, Self, TypeVar

import serfmp.client
from serfmp.client.calls import CommandCall
from serfmp.client.errors import ClientError, ConnectionLostError
from serfmp.client.forks import FORKS, ForkedError
from serfmp.client.protocol import Subscription
from serfmp.client.waiting import deadline_after

FORK_WAIT_S: Final = 15.0
"""Maximum seconds to delay a fork while a query finishes.

This is longer than the default query timeout in clusters of up to 9,999 members.
"""

T = TypeVar("T")


class Records(Subscription[T]):
    """The items of a subscription. Iterating waits for the next item without a time limit."""

    _client: serfmp.client.Client

    def begin_reading(self) -> None:
        """Prepare for a read. A no-op that subclasses override, for example to resubscribe after a fork. Internal."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        item = self._next(None)
        if item is None:
            raise StopIteration
        return item

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(ClientError):
            self.close()

    def __del__(self) -> None:
        if self.conversation is not None and not sys.is_finalizing():
            self._client.unsubscribe(self, may_block=False)

    def _next(self, limit_s: float | None) -> T | None:
        until = deadline_after(limit_s)
        while self._client.wait(self, until - time.monotonic()):
            item = self.take()  # another thread may have been faster
            if item is not None or self.done:
                return item
        return None

    def close(self) -> None:
        """Unsubscribe, and wake any blocked readers. Buffered records can still be read."""
        self._client.unsubscribe(self)


class Renewal(CommandCall[object, object]):
    """A request that reconnects an existing subscription after a fork."""

    renewed: Subscription[object]


class _Renewable(Records[T]):
    """A subscription that resubscribes when a forked child first reads it."""

    def __init__(self, client: serfmp.client.Client, request: CommandCall[object, object]) -> None:
        super().__init__(client, request)
        self._record = request.record
        client._selected.add(self)

    def begin_reading(self) -> None:
        """Resubscribe if this is the first read after a fork. Internal."""
        if not isinstance(self.lost, ForkedError) or self._ended:
            return
        request = Renewal(self._command, self._record)
        request.renewed = self
        try:
            with self._client._stream_lock:
                if not isinstance(self.lost, ForkedError):  # another thread was faster
                    return
                self.lost = None
            self._client.restore_connection(may_wait=False)
            self._client.do(request)
        except BaseException as error:
            self.lost = ConnectionLostError(f"cannot resubscribe after fork: {error}")
            self._client._waiters.wake()
            if not isinstance(error, ClientError):
                raise


class Stream(_Renewable["serfmp.client.Event"]):
    """A subscription to events. Iterating waits for the next event without a time limit."""

    def next_event(self, limit_s: float | None) -> serfmp.client.Event | None:
        """Return the next event, or None after `limit_s` seconds or if the stream is closed.

        Raise `ConnectionLostError` when the connection has ended and all events have been taken.
        """
        return self._next(limit_s)


class Monitor(_Renewable[str]):
    """A subscription to the agent's log. Iterating waits for the next line without a time limit."""

    companion: Stream | None = None
    """The event stream paired with this monitor by `Client.either`. This reference keeps the stream open. Internal."""

    def begin_reading(self) -> None:
        """Resubscribe after a fork, along with any event stream merged in by `Client.either`. Internal."""
        if self.companion is not None:
            self.companion.begin_reading()
        super().begin_reading()

    def next_line(self, limit_s: float | None) -> str | None:
        """Return the next log line, or None on timeout or after `close`. Raises like `Stream.next_event`."""
        return self._next(limit_s)


class Query(Records["serfmp.client.QueryAnswer"]):
    """An iterator over a query's `QueryAnswer`s, until its timeout. Closing it does not cancel the query."""

    def __init__(self, client: serfmp.client.Client, request: CommandCall[object, object]) -> None:
        super().__init__(client, request)
        self._unread_in: int | None = _thread.get_ident()
        """ID of the thread that sent the query; None after the first read or fork."""
        FORKS.awaited.add(self)

    def begin_reading(self) -> None:
        """Note that this process reads the answers, so they need not be collected for a forked child. Internal."""
        self._unread_in = None

    def settle(self) -> None:
        """Collect an unread query's answers before a fork, since the child cannot safely repeat the query. Internal."""
        if self._unread_in == _thread.get_ident() and self.conversation is not None:
            self._unread_in = None
            with suppress(ClientError):
                self._client._wait_until_true(lambda: self._ended or self.lost, FORK_WAIT_S)

    def next_answer(self, limit_s: float | None) -> serfmp.client.QueryAnswer | None:
        """Return the next answer, or None on timeout or if the query is done. Raises like `Stream.next_event`."""
        return self._next(limit_s)
