"""Implements `Client.watch_values`: an iterator over changes to the key-value store."""

from __future__ import annotations

import _thread
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Self

import serfmp.client
from serfmp.client import calls
from serfmp.client.base_client import BaseClient
from serfmp.client.base_watch import BaseWatch, BlockingWatch
from serfmp.client.errors import ClientError, ConnectionLostError, UnsureError
from serfmp.client.link import AWAY, CATCH_UP_S, Connect
from serfmp.client.value_link import ValueLink
from serfmp.client.value_results import ValueEntry
from serfmp.client.waiting import deadline_after

BACKLOG: Final = 256
"""Number of extra unread changes that a watch queues before dropping all but the latest for each key."""


class QueueLink(ValueLink):
    """Queues key-value changes until the program reads them."""

    def __init__(self, connect: Connect, prefix: str) -> None:
        self.queue: deque[ValueEntry] = deque()
        self.dropped = 0
        self._keys_in_queue = 0
        """Number of distinct keys in the queue when old versions were last dropped."""
        self._lock = _thread.RLock()
        super().__init__(connect, prefix, "value watch")

    @property
    def needs_list(self) -> bool:
        """Whether `list_values` is needed to find keys that were deleted while the client was disconnected."""
        return bool(self.unconfirmed)

    def publish(self, changes: Sequence[ValueEntry]) -> None:
        """Queue changes, and drop old versions if the program does not keep up."""
        with self._lock:
            self.queue.extend(changes)
            if len(self.queue) > self._keys_in_queue + BACKLOG:
                last = {entry.key: entry for entry in self.queue}
                kept = deque(entry for entry in self.queue if last[entry.key] is entry)
                self.dropped += len(self.queue) - len(kept)
                self.queue, self._keys_in_queue = kept, len(kept)

    def take(self) -> ValueEntry | None:
        """Remove and return the oldest change, or None if there is none."""
        with self._lock:
            return self.queue.popleft() if self.queue else None

    def has_seen(self, entry: ValueEntry) -> bool:
        """Return whether this version of the entry's key, or a newer one, has already been queued."""
        known = self.entries.get(entry.key)
        return entry.value is None if known is None else known.version >= entry.version

    def disown(self) -> None:
        """Drop the parent's connection in a forked child, and replace the lock, which may be held."""
        self._lock = _thread.RLock()
        super().disown()


class BaseValueWatch(BaseWatch[QueueLink]):
    """Base class of the blocking and asyncio watches that `watch_values` returns."""

    changed = None
    """Unused. It mirrors `Subscription.changed`, the wake-up event that only the asyncio client needs."""

    def __init__(self, client: BaseClient, link: QueueLink) -> None:
        super().__init__(link)
        self._client = client
        self._ended = False

    @property
    def error(self) -> ClientError | None:
        """Why updates may be delayed; None while the watch is current."""
        link = self._link
        link.resume_after_fork()
        if isinstance(error := link.error, AWAY) and not isinstance(error, ConnectionLostError):
            return ConnectionLostError(str(error))
        return error or (UnsureError(link.doubt) if link.unconfirmed else None)

    @property
    def lost(self) -> ClientError | None:
        """The error that the next read would raise, for example because the client is closed, or None."""
        try:
            self._check()
        except ClientError as error:
            return error
        return None

    @property
    def on_change(self) -> Callable[[], None] | None:
        """A callback for when the connection error changes or clears.

        Replaces logging, and runs in the watch's thread.
        """
        return self._link.on_change

    @on_change.setter
    def on_change(self, callback: Callable[[], None] | None) -> None:
        self._link.on_change = callback

    @property
    def dropped(self) -> int:
        """Number of versions that were dropped in favor of a later one, because the program has read too slowly."""
        return self._link.dropped

    @property
    def is_ready(self) -> bool:
        """Whether a read would return immediately: an entry is queued, or the watch is closed."""
        return self._ended or bool(self._link.queue)

    @property
    def done(self) -> bool:
        """Whether the watch is closed, and all entries have been taken."""
        return self._ended and not self._link.queue

    def take(self) -> ValueEntry | None:
        """Remove and return the oldest entry, or None if there is none."""
        return self._link.take()

    def _check(self) -> bool:
        """Return `is_ready`, or raise if the watch has a permanent error, such as a rejected token."""
        link = self._link
        link.resume_after_fork()
        error, is_closed = link.error, link.is_closed
        if self.is_ready:
            return True
        if is_closed:
            raise ConnectionLostError("client closed")
        if error is not None and not (isinstance(error, AWAY) and self._client.may_reconnect):
            raise (self.error or error).with_traceback(None)
        return False


class ValueWatch(BaseValueWatch, BlockingWatch[QueueLink]):
    """A subscription to key-value changes. Iterating waits for the next `ValueEntry` without a timeout."""

    _client: serfmp.client.Client
    _echo: Any = None
    """A second subscription to the watched prefix, which exists only to make `Client.fileno` readable on changes."""

    def begin_reading(self) -> None:
        """After `select` reports `Client.fileno` as readable, wait for the changes to reach this watch. Internal."""
        if not self._client.is_selected or self._ended:
            return
        with suppress(ClientError):  # the link reports it
            self._client.restore_connection(may_wait=False)
            if self._echo is None or self._echo.lost is not None:
                self._echo = self._client.do(calls.watch_values(self._link.prefix))
            until = time.monotonic() + CATCH_UP_S
            for entry in iter(self._echo.take, None):
                self._link.waiters.wait(partial(self._link.has_seen, entry), until - time.monotonic())

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ValueEntry:
        entry = self.next_value(None)
        if entry is None:
            raise StopIteration
        return entry

    def next_value(self, limit_s: float | None) -> ValueEntry | None:
        """Return the next entry, or None after `limit_s` seconds or if the watch is closed.

        The watch survives agent restarts. Raise `ClientError` if the client is closed, or the agent rejects the watch.
        """
        until = deadline_after(limit_s)
        self.begin_reading()
        while self._link.waiters.wait(self._check, until - time.monotonic()):
            entry = self.take()  # another thread may have been faster
            if entry is not None or self._ended:
                return entry
        return None

    def close(self) -> None:
        """End the watch, and wake its readers. Entries that have arrived can still be taken."""
        self._ended = True
        if self._echo is not None:
            with suppress(ClientError):
                self._echo.close()
        super().close()
