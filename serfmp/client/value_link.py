"""Keeps a copy of the key-value entries under a prefix, for `watch_values` and `mirror_values`.

A background thread subscribes each time it connects, and the agent streams all current entries. The stream does not
show when this initial set is complete, or which keys were deleted while the client was disconnected. So the thread also
calls `list_values`. That call fails while the agent's store may be incomplete, so a new agent never makes a key look
deleted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from serfmp.client import calls
from serfmp.client.calls import Call
from serfmp.client.errors import ArgumentError, UnsureError
from serfmp.client.link import Connect, Link, LinkClient
from serfmp.client.protocol import Subscription
from serfmp.client.value_results import ValueEntry

LIST_PAUSE_S: Final = 0.1
"""Seconds between `list_values` requests until the client's key-value cache is in sync."""

NOT_LISTED: Final = "the agent has not sent its values yet"


class ValueLink(Link):
    """A background connection that tracks key-value entries. Subclasses deliver the changes to the program."""

    def __init__(self, connect: Connect, prefix: str, subject: str) -> None:
        if not isinstance(prefix, str):
            raise ArgumentError(f"the prefix must be a string, not {type(prefix).__name__}")
        self.prefix = prefix
        self.entries: Mapping[str, ValueEntry] = {}
        """The cached key-value entries. Updates replace the whole mapping, so readers need no lock."""
        self.unconfirmed: set[str] = set()
        """Keys seen on earlier connections that the agent has not yet sent on this one."""
        self.doubt = NOT_LISTED
        """Why `entries` may be incomplete even while connected; empty once fully synced."""
        self._items: Subscription[ValueEntry] | None = None
        self._listing: Call[tuple[ValueEntry, ...]] | None = None
        super().__init__(connect, subject)

    @property
    def needs_list(self) -> bool:
        """Whether the cached entries must still be reconciled with the agent's full key list."""
        return bool(self.doubt)

    def publish(self, changes: Sequence[ValueEntry]) -> None:
        """Deliver key-value changes to the program.

        This must run before `entries` is updated. Otherwise, a child forked between the two steps would skip the
        changes as already delivered.
        """

    def begin(self, client: LinkClient) -> None:
        """Subscribe to the key prefix, and apply the entries received so far."""
        self.doubt, self._listing, self.unconfirmed = NOT_LISTED, None, set(self.entries)
        self._items = client.do(calls.watch_values(self.prefix))
        self.receive(client)

    def receive(self, client: LinkClient) -> None:
        """Apply received key-value changes. After connecting, also reconcile the cache with the agent's key list."""
        if self.needs_list and self._listing is None:
            self._listing = calls.list_values(self.prefix)
            client.send(self._listing)  # a new agent answers after up to 30 s, and sends items meanwhile
        client.restore_connection()
        items = self._items
        received = [] if items is None else list(iter(items.take, None))
        self.unconfirmed.difference_update(entry.key for entry in received)
        self._apply(received)
        if self._listing is not None and self._listing.is_ready:
            listing, self._listing = self._listing, None
            try:
                self._compare({entry.key for entry in listing.finish()})
            except UnsureError as error:
                self.doubt = str(error)
        self.poll_s = LIST_PAUSE_S if self.needs_list else None
        self.waiters.wake()

    def _compare(self, listed: set[str]) -> None:
        deleted = self.unconfirmed - listed
        self.unconfirmed -= deleted
        self._apply([ValueEntry(key, 0, "", None) for key in sorted(deleted)])
        # Entries come only from items: the agent reports the deletion of a key only after an item with its value.
        if not self.unconfirmed and listed <= self.entries.keys():
            self.doubt = ""

    def _apply(self, received: Sequence[ValueEntry]) -> None:
        if not received:
            return
        entries, changes = dict(self.entries), []
        for entry in received:
            if entries.get(entry.key) != entry:  # otherwise an earlier connection has delivered it
                changes.append(entry)
                entries[entry.key] = entry
                if entry.value is None:
                    del entries[entry.key]
        self.publish(changes)
        self.entries = entries
