"""Runs the handlers for `value:PREFIX` until each has handled the present entry of every matching key.

Values are state, not history. The worker compares its copy of the table with a record of the writes that each handler
has handled successfully. So a newcomer handles all keys, versions in between are skipped, and no death of a process
loses a run. The record is a file in `state_dir`, written after the run: a handler may run twice for one write.

A handler has one run at a time. A key whose run fails waits for a growing pause, and does not delay other keys.
A handler that renders a file reads all values itself, so it runs once for all changes of a moment and needs no record.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from serfmp.events.invocation import Job
from serfmp.model.events import EventKind, MemberEvent, ValueChanged
from serfmp.model.values import ValueEntry
from serfmp.process.packing import pack, unpack
from serfmp.process.state_files import StateFile
from serfmp.process.table_copy import TableCopy

if TYPE_CHECKING:
    from serfmp.events.dispatcher import Dispatcher
    from serfmp.events.results import Result
    from serfmp.model.handler_specs import HandlerSpec
    from serfmp.process.child import Child
    from serfmp.process.loop import Timer

FIRST_PAUSE: Final = 1.0
"""Seconds until a failed run is repeated. They double with each further failure of the key."""

LONGEST_PAUSE: Final = 300.0
"""Maximum seconds until a failed run is repeated."""


RENDER_DELAY: Final = 0.1
"""Seconds for which changes are collected before files are rendered."""


class _ValueHandler(msgspec.Struct):
    spec: HandlerSpec
    due: dict[str, None] = msgspec.field(default_factory=dict)
    """Keys that may need a run, in order."""
    pauses: dict[str, tuple[float, Timer]] = msgspec.field(default_factory=dict)
    """The last pause in seconds, and its timer, for each key whose run has failed."""
    is_running: bool = False

    def end_pause(self, key: str) -> None:
        """Forget the failures of a key."""
        if key in self.pauses:
            self.pauses.pop(key)[1].cancel()


class ValueRuns:
    """The handlers of values in one worker."""

    def __init__(self, child: Child, dispatcher: Dispatcher, table: TableCopy[ValueEntry]) -> None:
        self._child = child
        self._dispatcher = dispatcher
        self._table = table
        table.on_change, table.on_complete = self._on_change, self._queue_all
        self._handlers: dict[str, _ValueHandler] = {}
        self._to_render: set[str] = set()
        self._handled: dict[str, dict[str, bytes]] | None = None
        """The hash of the last handled write, by identity of the handler and key. None until the file is read."""
        self._file = StateFile(child, f"handled-values-{child.start.index}", version=1)
        self._may_save = False
        """Whether the file can be replaced: it has been read, and no write is running."""
        self._is_unsaved = False
        self._file.load(self._on_loaded)
        self.update_handlers()

    def update_handlers(self) -> None:
        """Follow a change of the dispatcher's handlers. Runs that have failed are repeated at once."""
        former = self._handlers
        self._handlers = {}
        for handler in former.values():
            for key in list(handler.pauses):
                handler.end_pause(key)
        for spec in self._dispatcher.handlers:
            if not spec.template and any(pattern.kind is EventKind.VALUE for pattern in spec.patterns):
                handler = self._handlers[spec.identity] = former.get(spec.identity) or _ValueHandler(spec)
                handler.spec = spec
        self._queue_all()

    def _on_loaded(self, content: bytes | None, error: str) -> None:
        self._handled = unpack(content) if content else {}
        self._may_save = not error
        self._queue_all()

    def _queue_all(self) -> None:
        """Check every key for every handler: values in the order of their versions, then deleted keys."""
        entries = sorted(self._table.rows.values(), key=lambda entry: (entry.value is None, entry.rank))
        for handler in self._handlers.values():
            handler.due = dict.fromkeys(entry.key for entry in entries)
            self._start_next(handler)

    def _on_change(self, key: str, entry: ValueEntry | None) -> None:
        for spec in self._dispatcher.handlers:
            if entry is not None and spec.renders_after(ValueChanged(entry)):
                if not self._to_render:
                    self._child.loop.call_later(RENDER_DELAY, self._render)
                self._to_render.add(spec.identity)
        for handler in self._handlers.values():
            handler.end_pause(key)
            self._queue(handler, key)

    def _render(self) -> None:
        identities, self._to_render = self._to_render, set()
        for spec in self._dispatcher.handlers:
            if spec.identity in identities:
                self._dispatcher.submit(spec, MemberEvent(0, EventKind.MEMBER_UPDATE, ()))

    def _queue(self, handler: _ValueHandler, key: str) -> None:
        handler.due[key] = None
        self._start_next(handler)

    def _start_next(self, handler: _ValueHandler) -> None:
        identity = handler.spec.identity
        if self._handled is None or self._handlers.get(identity) is not handler:
            return
        while handler.due and not handler.is_running:
            key = next(iter(handler.due))
            del handler.due[key]
            entry = self._table.rows.get(key)
            if entry is None or self._handled.get(identity, {}).get(key) == entry.digest:
                continue
            event = ValueChanged(entry)
            if handler.spec.runs(event):
                handler.is_running = True
                self._dispatcher.submit(handler.spec, Job(event, partial(self._on_end, handler, entry)))

    def _on_end(self, handler: _ValueHandler, entry: ValueEntry, result: Result) -> None:
        handler.is_running = False
        key, identity = entry.key, handler.spec.identity
        pause = min(2 * handler.pauses[key][0], LONGEST_PAUSE) if key in handler.pauses else FIRST_PAUSE
        handler.end_pause(key)
        if not result.reason and self._handled is not None:
            self._handled.setdefault(identity, {})[key] = entry.digest
            self._is_unsaved = True
            self._save()
        elif self._table.rows.get(key) == entry:
            handler.pauses[key] = pause, self._child.loop.call_later(pause, partial(self._queue, handler, key))
            self._child.log("INFO", "agent", f"Script '{handler.spec.title}' gets value {key} again in {pause:g} s")
        self._start_next(handler)

    def _save(self) -> None:
        """Write the record, without handlers and keys that are gone."""
        if not (self._may_save and self._is_unsaved and self._handled):
            return
        self._may_save = self._is_unsaved = False
        self._handled = {
            identity: {key: digest for key, digest in handled.items() if key in self._table.rows}
            for identity, handled in self._handled.items()
            if identity in self._handlers
        }
        self._file.save(pack(self._handled), self._on_saved)

    def _on_saved(self, _error: str) -> None:
        self._may_save = True
        self._save()
