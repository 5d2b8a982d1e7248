"""The record of which write of each key a handler has handled, in the file `handled-values` of `state_dir`.

It outlives its subjects: a handler may come back with the next reload, and a key after the loss of the agent's map.

Version 0.2.0 kept a file for each worker, `handled-values-N`. Several of them may have the same handler, and nothing
says which is the latest. So a write counts as handled if any has it. They are removed when the record has them.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

from serfmp.bound import Bound
from serfmp.process.packing import pack, unpack
from serfmp.process.state_files import StateFile, list_state_files

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from serfmp.model.values import ValueEntry
    from serfmp.process.child import Child

FILE: Final = "handled-values"

REMOVED_LIMIT: Final[Annotated[int, Bound("the one that has not run for longest is forgotten")]] = 16
"""Maximum number of removed handlers whose handled values are remembered."""

ABSENT_LIMIT: Final[Annotated[int, Bound("the one that was handled first is forgotten")]] = 8192
"""Maximum number of keys that are remembered for a handler although the map does not have them."""

SAVE_RETRY: Final = 5.0
"""Seconds after which a failed write of the record is repeated."""

Handled = dict[str, dict[str, bytes]]
"""The hash of the last handled write, by identity of the handler and key. The latest are last."""


class ValueRecord:
    """The record of the present `handlers` and `entries`. `on_loaded()` is called when all files are read."""

    def __init__(
        self, child: Child, handlers: Collection[str], entries: Mapping[str, ValueEntry], on_loaded: Callable[[], None]
    ) -> None:
        self._child = child
        self._handlers = handlers
        self._entries = entries
        self._on_loaded = on_loaded
        self._handled: Handled = {}
        self._inherited: list[Handled] = []
        self._old_files: list[StateFile] = []
        self._file = StateFile(child, FILE, version=1)
        self._is_unreadable = self._is_unsaved = False
        self.is_loaded = self.is_saving = False
        list_state_files(child, f"{FILE}-", lambda names, _error: self._load_old(names or []))

    def _load_old(self, names: list[str]) -> None:
        if names:
            file = StateFile(self._child, names[0], version=1)
            file.load(partial(self._on_old_file, file, names[1:]))
        else:
            self._file.load(self._on_file)

    def _on_old_file(self, file: StateFile, others: list[str], content: bytes | None, _error: str) -> None:
        if content:
            self._inherited.append(unpack(content))
            self._old_files.append(file)
        self._load_old(others)

    def _on_file(self, content: bytes | None, error: str) -> None:
        self._handled = unpack(content) if content else {}
        self._is_unreadable, self.is_loaded = bool(error), True
        self._on_loaded()

    def take_over(self) -> None:
        """Add the old files to the record. `entries` must be complete: of several writes, the present one counts."""
        inherited, self._inherited = self._inherited, []
        for handled in inherited:
            for identity, digests in handled.items():
                own = self._handled.setdefault(identity, {})
                for key, digest in digests.items():
                    if key not in own or (key in self._entries and self._entries[key].digest == digest):
                        own[key] = digest
        if inherited:
            self._save()

    def last(self, identity: str, key: str) -> bytes | None:
        """Return the hash of the last write of a key that a handler has handled."""
        return self._handled.get(identity, {}).get(key)

    def add(self, identity: str, entry: ValueEntry) -> None:
        """Record a success."""
        digests = self._handled[identity] = self._handled.pop(identity, {})
        digests.pop(entry.key, None)
        digests[entry.key] = entry.digest
        if len(digests) > ABSENT_LIMIT:
            for key in [key for key in digests if key not in self._entries][:-ABSENT_LIMIT]:
                del digests[key]
        for removed in [other for other in self._handled if other not in self._handlers][:-REMOVED_LIMIT]:
            del self._handled[removed]
        self._save()

    def _save(self) -> None:
        self._is_unsaved = self.is_saving
        if not (self.is_saving or self._is_unreadable):
            self.is_saving = True
            self._file.save(pack(self._handled), self._on_saved)

    def _on_saved(self, error: str) -> None:
        if error:
            self._child.loop.call_later(SAVE_RETRY, self._retry)
            return
        self.is_saving = False
        while self._old_files:
            self._old_files.pop().remove(lambda _error: None)
        if self._is_unsaved:
            self._save()

    def _retry(self) -> None:
        self.is_saving = False
        self._save()
