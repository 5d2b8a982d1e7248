"""Keeps the `HandledWrites` of all handlers in the file `handled-values` of `state_dir`.

Version 0.2.0 kept a file for each worker, `handled-values-N`. Those files can disagree and cannot be ordered, so a
write counts as handled if any file lists it. The old files are removed when the new file has their content.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from serfmp.process.packing import pack, unpack
from serfmp.process.state_files import StateFile, list_state_files

if TYPE_CHECKING:
    from collections.abc import Callable

    from serfmp.process.child import Child
    from serfmp.values.handled import Digests, HandledWrites

FILE: Final = "handled-values"

SAVE_RETRY: Final = 5.0
"""Seconds after which a failed write of the file is repeated."""


class HandledFile:
    """Persists which writes each handler has handled. Loads the file into `handled`, then calls `on_loaded()`."""

    def __init__(self, child: Child, handled: HandledWrites, on_loaded: Callable[[], None]) -> None:
        self._child = child
        self._handled = handled
        self._on_loaded = on_loaded
        self._inherited: list[Digests] = []
        self._old_files: list[StateFile] = []
        self._file = StateFile(child, FILE, version=1)
        self._is_unreadable = self._is_unsaved = self._awaits_retry = False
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
        self._handled.digests = unpack(content) if content else {}
        # The error is permanent, so handlers run without the file. It may be a later release's, and must be kept.
        self._is_unreadable = bool(error)
        self.is_loaded = True
        self._on_loaded()

    def take_over(self) -> None:
        """Migrate the handler progress saved by version 0.2.0. The key-value store must be fully loaded first."""
        inherited, self._inherited = self._inherited, []
        for digests in inherited:
            self._handled.merge(digests)
        if inherited:
            self.save()

    def save(self) -> None:
        """Write the file, now or after the write in progress."""
        # `StateFile` also merges writes, but only of encoded contents. That would encode the file for each run.
        self._is_unsaved = self.is_saving
        if not (self.is_saving or self._awaits_retry or self._is_unreadable):
            self.is_saving = True
            self._file.save(pack(self._handled.digests), self._on_saved)

    def _on_saved(self, error: str) -> None:
        self.is_saving = False
        if error:
            self._awaits_retry = True
            self._child.loop.call_later(SAVE_RETRY, self._retry)
            return
        while self._old_files:
            self._old_files.pop().remove(lambda _error: None)
        if self._is_unsaved:
            self.save()

    def _retry(self) -> None:
        self._awaits_retry = False
        self.save()
