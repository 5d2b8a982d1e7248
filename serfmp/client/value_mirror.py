"""Implements `Client.mirror_values`: an in-memory copy of key-value entries that is updated in the background."""

from __future__ import annotations

import time
from collections.abc import ItemsView, Iterator, KeysView, Mapping, Sequence, ValuesView
from typing import Final

from serfmp.client.base_watch import BlockingStateWatch, StateWatch
from serfmp.client.errors import AgentError, ArgumentError, UnsureError
from serfmp.client.link import NO_CONNECTION, Connect, LinkClient
from serfmp.client.value_link import ValueLink
from serfmp.client.value_results import ValueEntry

FIRST_LIST_S: Final = 2.5
"""Maximum seconds that a new connection waits for the initial sync. An agent that just joined answers within 2 s."""


class MirrorLink(ValueLink):
    """The background connection of a `ValueMirror`, which keeps a dict of the values up to date."""

    def __init__(self, connect: Connect, prefix: str) -> None:
        self.values: dict[str, bytes] = {}
        """The values by key. Updates replace the whole dict, so readers need no lock."""
        self.was_complete = False
        """Whether the mirror has ever fully synced with an up-to-date agent."""
        super().__init__(connect, prefix, f"value mirror for {prefix}*")

    def begin(self, client: LinkClient) -> None:
        """Subscribe, and wait up to `FIRST_LIST_S` for the initial sync, so that the first read finds all values."""
        super().begin(client)
        until = time.monotonic() + FIRST_LIST_S
        while self.doubt and not self.is_closed and time.monotonic() < until:
            self.follow(client)

    def receive(self, client: LinkClient) -> None:
        """Apply the received entries, and set `was_complete` after the first full sync."""
        super().receive(client)
        if not (self.doubt or self.was_complete):
            self.was_complete = True
            self.waiters.wake()

    def on_loss(self) -> None:
        """Keep the last known values, and mark them as stale."""
        self.doubt = NO_CONNECTION

    def publish(self, changes: Sequence[ValueEntry]) -> None:
        """Replace `values` with a copy that includes the changes."""
        if changes:
            merged = self.values | {entry.key: entry.value for entry in changes}
            self.values = {key: value for key, value in sorted(merged.items()) if value is not None}


class BaseValueMirror(StateWatch[MirrorLink], Mapping[str, bytes]):
    """Base class of `ValueMirror` and `AsyncValueMirror`."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._link.prefix!r}: {self.doubt or 'current'}>"

    @property
    def doubt(self) -> str:
        """Why the values may be incomplete or stale; empty if the mirror is connected and in sync."""
        link = self._link
        link.resume_after_fork()
        if link.is_closed:
            return "the mirror is closed"
        doubt, error = link.doubt, link.error
        return f"the agent rejected the client: {error}" if doubt and isinstance(error, AgentError) else doubt

    def __getitem__(self, key: str) -> bytes:
        """Return a value. A missing key raises `KeyError`, or `UnsureError` before the first full sync."""
        link = self._link
        link.resume_after_fork()
        was_complete, value = link.was_complete, link.values.get(key)
        if value is not None:
            return value
        if not str(key).startswith(link.prefix):
            raise ArgumentError(f"{key!r} is outside this mirror's prefix {link.prefix!r}")
        if not was_complete:
            raise UnsureError(f"cannot tell whether key {key} exists: {self.doubt}")
        raise KeyError(key)

    def _all(self) -> dict[str, bytes]:
        self._link.resume_after_fork()
        if not self._link.was_complete:
            raise UnsureError(f"cannot tell which keys start with {self._link.prefix!r}: {self.doubt}")
        return self._link.values

    def copy(self) -> dict[str, bytes]:
        """Return a consistent snapshot as a `dict`. Raise `UnsureError` before the first full sync."""
        return self._all().copy()

    def __iter__(self) -> Iterator[str]:
        return iter(self._all())

    def __len__(self) -> int:
        return len(self._all())

    # The views of `Mapping` would look each key up again, and fail for a key that is deleted meanwhile.

    def keys(self) -> KeysView[str]:
        """Return a snapshot of the keys, sorted."""
        return self._all().keys()

    def values(self) -> ValuesView[bytes]:
        """Return a snapshot of the values."""
        return self._all().values()

    def items(self) -> ItemsView[str, bytes]:
        """Return a snapshot of the key-value pairs."""
        return self._all().items()

    def _state(self) -> object:
        return self.doubt, self._link.values


class ValueMirror(BaseValueMirror, BlockingStateWatch[MirrorLink]):
    """A thread-safe, read-only mapping of the key-value entries under a prefix, returned by `Client.mirror_values`.

    Keys include the prefix, and values are bytes. Leaving the `with` block stops the background updates. While the
    agent is down, the mirror serves the last known values, and `doubt` explains why they may be stale.

    Before the first full sync, iteration raises `UnsureError`, and so does looking up a missing key, even with `get` or
    `in`. A key outside the prefix raises `ArgumentError`.
    """
