"""Keeps a node that was away for long from resurrecting keys whose tombstones the cluster has already dropped.

A peer that lacks a key has either forgotten its deletion, or has never received it. The node concludes the first only
if all of these hold:

1. Both stores have the same *origin*: the earliest start of any store that has been identical to them. Hosts that lost
   their disks have a later origin, and another cluster has its own, so both get every key.
2. The node was away: for `ABSENCE` or longer, its checksum matched no peer's. The side of a partition that has company
   never drops a key.
3. The peer's oldest tombstone, its *horizon*, is from after the last match. The entry is from before that match.
4. Another node wrote the entry. A write that never left its node must survive, so this one can still resurrect a key.

Times are epoch milliseconds, because they are compared with versions.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from serfmp.detector.swim.context import Context
from serfmp.model.values import ValueEntry
from serfmp.text.plurals import counted, first_few
from serfmp.values.messages import History
from serfmp.values.value_map import ValueMap

ABSENCE: Final = 60_000
"""Milliseconds without a matching checksum after which a node counts as away. It also has this long to catch up."""

_KEYS_SHOWN: Final = 10


class MissedDeletes:
    """Finds the local entries that the cluster deleted while this node was away. An `origin` of 0 means a new store."""

    def __init__(self, context: Context, values: ValueMap, origin: int) -> None:
        self._context = context
        self._values = values
        self._own = context.config.node
        self.origin = origin or self._clock()
        entries = values.entries.values()
        self._written_at = max((entry.version for entry in entries if entry.writer == self._own), default=0)
        # The node was in contact with its cluster when it received its newest entry.
        self._matched_at = max((entry.version for entry in entries if entry.writer != self._own), default=0)
        self._left_at = self._returned_at = 0
        """The matches before and after the last absence."""

    def _clock(self) -> int:
        return int(self._context.wall_time() * 1000)

    def _current_until(self) -> int:
        """Return the last time at which the local store is known to have been current."""
        # Hosts that return together match each other before either has synced with the cluster.
        return self._left_at if self._clock() < self._returned_at + ABSENCE else self._matched_at

    @property
    def history(self) -> History:
        """What this node claims in a sync. While it catches up, it has the tombstones but lacks older keys."""
        horizon = self._values.horizon
        is_complete = horizon <= max(self._current_until(), self._written_at)
        return History(self.origin, horizon) if horizon and is_complete else History()

    def note_change(self, entry: ValueEntry | None) -> None:
        """Track the newest local write."""
        if entry is not None and entry.writer == self._own:
            self._written_at = max(self._written_at, entry.version)

    def note_match(self, origin: int) -> None:
        """Record that the local store is identical to that of a peer with this origin."""
        now = self._clock()
        if now >= self._matched_at + ABSENCE:
            self._left_at, self._returned_at = self._matched_at, now
        self._matched_at = now
        self.origin = min(self.origin, origin or self.origin)

    def _has_missed(self, theirs: History) -> bool:
        now, current_until = self._clock(), self._current_until()
        was_away = now >= current_until + ABSENCE
        # A horizon in the future comes from a fast clock, and says nothing about the number of missed deletes.
        return theirs.origin == self.origin and was_away and current_until < theirs.horizon <= now

    def find_deleted(self, lacking: Iterable[ValueEntry], theirs: History) -> set[str]:
        """Return the keys of the entries that a peer is `lacking` because they were deleted or replaced."""
        if not self._has_missed(theirs):
            return set()
        current_until = self._current_until()
        old = (entry for entry in lacking if entry.value is not None and entry.version <= current_until)
        return {entry.key for entry in old if entry.writer != self._own}

    def drop_deleted(self, keys: set[str], peer: str, theirs: History) -> None:
        """Remove the result of `find_deleted`. Call only once all entries of the peer have arrived."""
        if self._has_missed(theirs):
            self._matched_at, self._returned_at = self._clock(), 0
        for key in sorted(keys):
            self._values.forget(key)
        if keys:
            names = f"{counted(len(keys), 'key')} ({first_few(sorted(keys), _KEYS_SHOWN)})"
            self._context.log("INFO", "agent", f"Dropped {names} that {peer} saw deleted while this agent was away")
