"""Decides which key a `value:PREFIX` handler processes next, and reports the handler's progress on each write.

A run is *pending* for each matching key whose latest value the handler has not yet processed (`serfmp.values.handled`).
So a new handler runs for all keys, and overwritten values are skipped. A failed run is retried with backoff, without
delaying other keys.

An *old delete* is the deletion of a key that the handler has never processed. A sync can deliver thousands of these
ahead of the live values. They are therefore postponed until the store is synced and the handler is idle.

If the operator cancels a run, the write still counts as unprocessed, but is not retried.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from serfmp.backoff import doubled
from serfmp.model.events import ValueChanged
from serfmp.model.handler_specs import HandlerSpec
from serfmp.model.value_status import ValueState
from serfmp.model.values import ValueEntry
from serfmp.values.handled import HandledWrites

FIRST_PAUSE: Final = 1.0
"""Seconds before a failed run is retried. The delay doubles with each failure for the same key."""

LONGEST_PAUSE: Final = 300.0
"""Maximum seconds until a failed run is repeated."""

_WORST_FIRST: Final = (ValueState.FAILED, ValueState.PENDING, ValueState.UNKNOWN, ValueState.APPLIED)


@dataclass(frozen=True, slots=True)
class _Failure:
    pause: float
    report: str


class PendingRuns:
    """Tracks the keys that one handler may still have to process. `entries` is the live key-value store."""

    def __init__(self, spec: HandlerSpec, entries: Mapping[str, ValueEntry], handled: HandledWrites) -> None:
        self.spec = spec
        self._entries = entries
        self._handled = handled
        # Dicts serve as ordered sets. They hold keys and no entries, so that a run gets the entry of its own time.
        self._due: dict[str, None] = {}
        self._old_deletes: dict[str, None] = {}
        self._failures: dict[str, _Failure] = {}
        self.cancelled: set[bytes] = set()
        """The hashes of the key-value writes for which the operator cancelled this handler."""

    def queue_all(self, ordered: Iterable[ValueEntry]) -> None:
        """Refill the queue from `ordered`, skipping keys that are waiting for a retry."""
        self._due = dict.fromkeys(entry.key for entry in ordered if entry.key not in self._failures)

    def queue(self, key: str) -> None:
        """Queue a key that has changed, or whose retry delay has passed."""
        self._old_deletes.pop(key, None)
        self._due[key] = None

    def take_next(self, *, is_current: bool) -> ValueEntry | None:
        """Dequeue the next key-value entry for the handler to process, or return None if none is ready.

        Deletions of keys that the handler never processed wait until the store is synced (`is_current`).
        """
        while self._due:
            entry = self._take_pending(self._due)
            if entry is None:
                continue
            is_old_delete = entry.value is None and self._handled.last(self.spec.identity, entry.key) is None
            if not is_old_delete:
                return entry
            self._old_deletes[entry.key] = None
        while self._old_deletes and is_current:
            entry = self._take_pending(self._old_deletes)
            if entry is not None:
                return entry
        return None

    def list_queued(self) -> list[str]:
        """Return the keys that are queued for the handler to process."""
        return [key for key in self._due | self._old_deletes if self._is_pending(self._entries.get(key))]

    def cancel(self, kept: Collection[str] = ()) -> None:
        """Make the handler skip every write that it has not processed yet. Keys in `kept` are not affected."""
        unhandled = [entry for key, entry in self._entries.items() if key not in kept and not self._is_handled(entry)]
        self.cancelled = {entry.digest for entry in unhandled if self.spec.runs(ValueChanged(entry))}

    def list_cancelled(self) -> list[str]:
        """Return the keys whose latest write remains unprocessed because the operator cancelled the handler."""
        entries = self._entries.values() if self.cancelled else ()
        return [entry.key for entry in entries if entry.digest in self.cancelled and not self._is_handled(entry)]

    def note_failure(self, key: str, report: str) -> float:
        """Record that the handler failed to process `key`, and return the seconds to wait before retrying."""
        last = self._failures.get(key)
        pause = FIRST_PAUSE if last is None else doubled(last.pause, LONGEST_PAUSE)
        self._failures[key] = _Failure(pause, report)
        return pause

    def forget_failures(self, key: str) -> None:
        """Reset a key's retry backoff, after a success or a new write."""
        self._failures.pop(key, None)

    def find_state(self, entry: ValueEntry, *, is_running: bool) -> tuple[ValueState, str]:
        """Return what the handler has done with the current entry of a key, and the reason."""
        if self._is_handled(entry):
            return ValueState.APPLIED, ""
        name = public_name(self.spec)
        if entry.digest in self.cancelled:
            return ValueState.FAILED, f"{name} was cancelled"
        if entry.key in self._failures:
            return ValueState.FAILED, f"{name} failed: {self._failures[entry.key].report}"
        return ValueState.PENDING, f"{name} {'runs' if is_running else 'is queued'}"

    def _take_pending(self, keys: dict[str, None]) -> ValueEntry | None:
        """Pop the first of `keys`. Return its entry if the handler still has to run for it."""
        key = next(iter(keys))
        del keys[key]
        entry = self._entries.get(key)
        return entry if self._is_pending(entry) else None

    def _is_pending(self, entry: ValueEntry | None) -> bool:
        if entry is None or entry.digest in self.cancelled or self._is_handled(entry):
            return False
        return bool(self.spec.runs(ValueChanged(entry)))

    def _is_handled(self, entry: ValueEntry) -> bool:
        # By the hash, because two writes can have one version.
        return self._handled.last(self.spec.identity, entry.key) == entry.digest


def in_handling_order(entries: Iterable[ValueEntry]) -> list[ValueEntry]:
    """Return the values in the order of their versions, and then the deleted keys."""
    return sorted(entries, key=lambda entry: (entry.value is None, entry.rank))


def public_name(spec: HandlerSpec) -> str:
    """Return a name for the handler that is safe to show to other members.

    It omits the command, which may be secret.
    """
    return f"handler {spec.name}" if spec.name else "a handler"


def worst_state(states: list[tuple[ValueState, str]]) -> tuple[ValueState, str]:
    """Return the worst of the (state, reason) pairs of a write's handlers, or `STORED` if it has no handler."""
    if not states:
        return ValueState.STORED, "it has no handler"
    return min(states, key=lambda found: _WORST_FIRST.index(found[0]))
