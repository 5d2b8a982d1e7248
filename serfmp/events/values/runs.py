"""Runs the handlers for `value:PREFIX` until each has handled the present entry of every matching key.

Values are state, not history. The first worker has all such handlers. It compares its copy of the table with the
`ValueRecord` of the writes that each has handled successfully. So a newcomer handles all keys, versions in between are
skipped, and no death of a process loses a run. The record is written after the run: a crash may repeat one.

A handler has one run at a time. A key whose run fails waits for a growing pause, and does not delay other keys. An *old
delete* is that of a key which the handler has never handled. There may be thousands, and they arrive first, so they
wait until the agent is sure of its map and the handler has nothing else to do.

A handler that renders a file reads all values itself, so it runs once for all changes of a moment and needs no record.

The worker reports the state of each key to the detector, which answers the status requests of writers with it.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from serfmp.backoff import doubled
from serfmp.events.handlers.invocation import Job
from serfmp.events.handlers.query_answers import failure_report
from serfmp.events.values.record import ValueRecord
from serfmp.model.events import EventKind, MembersChanged, ValueChanged
from serfmp.model.requests import HandledValuesRequest
from serfmp.model.value_status import ValueState

if TYPE_CHECKING:
    from serfmp.events.handlers.dispatcher import Dispatcher
    from serfmp.events.handlers.results import Result
    from serfmp.model.handler_specs import HandlerSpec
    from serfmp.model.values import ValueEntry, ValuesDoubt
    from serfmp.process.child import Child
    from serfmp.process.detector_channel import DetectorChannel
    from serfmp.process.loop import Timer
    from serfmp.process.table_copy import TableCopy

FIRST_PAUSE: Final = 1.0
"""Seconds until a failed run is repeated. They double with each further failure of the key."""

LONGEST_PAUSE: Final = 300.0
"""Maximum seconds until a failed run is repeated."""

RENDER_DELAY: Final = 0.1
"""Seconds for which changes are collected before files are rendered."""

KEYS_PER_REPORT: Final = 256


class _ValueHandler(msgspec.Struct):
    spec: HandlerSpec
    due: dict[str, None] = msgspec.field(default_factory=dict)
    """Keys that may need a run, in order."""
    old_deletes: dict[str, None] = msgspec.field(default_factory=dict)
    pauses: dict[str, tuple[float, Timer, str]] = msgspec.field(default_factory=dict)
    """The last pause in seconds, its timer, and the report of the failure, for each key whose run has failed."""

    def end_pause(self, key: str) -> None:
        """Forget the failures of a key."""
        if key in self.pauses:
            self.pauses.pop(key)[1].cancel()


class ValueRuns:
    """The handlers of values in one worker."""

    def __init__(
        self,
        child: Child,
        detector: DetectorChannel,
        dispatcher: Dispatcher,
        table: TableCopy[ValueEntry],
        doubt: TableCopy[ValuesDoubt],
    ) -> None:
        self._child = child
        self._detector = detector
        self._dispatcher = dispatcher
        self._table = table
        self._doubt = doubt
        table.on_change, table.on_complete = self._on_change, self._queue_all
        doubt.on_change = lambda _key, _row: self._start_all()
        self._handlers: dict[str, _ValueHandler] = {}
        self._running: dict[str, str] = {}
        """The key of the run of each handler that has one, including removed ones."""
        self._unreported: dict[str, None] = {}
        self._is_reporting = False
        self._to_render: set[str] = set()
        self._is_ready = False
        """Whether record and table are complete."""
        self._record: ValueRecord | None = None
        if child.start.index == 0:
            self._record = ValueRecord(child, self._handlers, table.rows, self._queue_all)
        self.update_handlers()

    @property
    def is_saving(self) -> bool:
        """Whether a success is not on the disk yet."""
        return self._record is not None and self._record.is_saving

    def update_handlers(self) -> None:
        """Follow a change of the dispatcher's handlers. Runs that have failed are repeated at once."""
        for handler in self._handlers.values():
            for key in list(handler.pauses):
                handler.end_pause(key)
        self._handlers.clear()
        for spec in self._dispatcher.handlers:
            if not spec.template and any(pattern.kind is EventKind.VALUE for pattern in spec.patterns):
                self._handlers[spec.identity] = _ValueHandler(spec)
        self._queue_all()

    def _queue_all(self) -> None:
        """Check every key for every handler: values in the order of their versions, then deleted keys."""
        if self._record is not None and self._record.is_loaded and self._table.complete:
            self._record.take_over()
            self._is_ready = True
            entries = sorted(self._table.rows.values(), key=lambda entry: (entry.value is None, entry.rank))
            for handler in self._handlers.values():
                handler.due = dict.fromkeys(entry.key for entry in entries if entry.key not in handler.pauses)
            self._start_all()
            self._report(*self._table.rows)

    def _on_change(self, key: str, entry: ValueEntry | None) -> None:
        self._report(key)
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
                self._dispatcher.submit(spec, MembersChanged(0, EventKind.MEMBER_UPDATE, ()))

    def _queue(self, handler: _ValueHandler, key: str) -> None:
        handler.old_deletes.pop(key, None)
        handler.due[key] = None
        self._start_next(handler)

    def _start_all(self) -> None:
        for handler in self._handlers.values():
            self._start_next(handler)

    def _start_next(self, handler: _ValueHandler) -> None:
        identity, record = handler.spec.identity, self._record
        is_sure = "" in self._doubt.rows and not self._doubt.rows[""].reason
        while record is not None and self._is_ready and identity not in self._running:
            keys = handler.due or (handler.old_deletes if is_sure else {})
            if not keys:
                return
            key = next(iter(keys))
            del keys[key]
            entry, last = self._table.rows.get(key), record.last(identity, key)
            if entry is None or entry.digest == last or not handler.spec.runs(ValueChanged(entry)):
                continue
            if entry.value is None and last is None and keys is handler.due:
                handler.old_deletes[key] = None
            else:
                self._running[identity] = key
                self._report(key)
                on_end = partial(self._on_end, record, identity, entry)
                self._dispatcher.submit(handler.spec, Job(ValueChanged(entry), on_end))

    def _on_end(self, record: ValueRecord, identity: str, entry: ValueEntry, result: Result) -> None:
        del self._running[identity]
        self._report(entry.key)
        if not result.reason:
            record.add(identity, entry)
        key, handler = entry.key, self._handlers.get(identity)
        if handler is None:
            return
        pause = doubled(handler.pauses[key][0], LONGEST_PAUSE) if key in handler.pauses else FIRST_PAUSE
        handler.end_pause(key)
        if result.reason and self._table.rows.get(key) == entry:
            timer = self._child.loop.call_later(pause, partial(self._queue, handler, key))
            handler.pauses[key] = pause, timer, failure_report(handler.spec, result).decode(errors="replace")
            self._child.log("INFO", "agent", f"Script '{handler.spec.title}' gets value {key} again in {pause:g} s")
        self._start_next(handler)

    # --- reports ------------------------------------------------------------------------------------------------------

    def _report(self, *keys: str) -> None:
        """Report these keys after the present step, and after the report that the detector has not answered yet."""
        if self._is_ready:
            self._unreported.update(dict.fromkeys(keys))
        if self._unreported and not self._is_reporting:
            self._is_reporting = True
            self._child.loop.call_later(0.0, self._send_report)

    def _send_report(self) -> None:
        keys, rows = list(islice(self._unreported, KEYS_PER_REPORT)), self._table.rows
        for key in keys:
            del self._unreported[key]

        def on_answer(_value: None, error: str) -> None:
            self._is_reporting = False
            if error:
                self._child.loop.call_later(FIRST_PAUSE, partial(self._report, *keys))
            else:
                self._report()

        states = {key: (rows[key].digest, *self._find_state(rows[key])) for key in keys if key in rows}
        self._detector.ask(HandledValuesRequest(states), on_answer)

    def _find_state(self, entry: ValueEntry) -> tuple[ValueState, str]:
        """Return the worst state of an entry among its handlers, and the reason for it."""
        states = [self._state_of(spec, entry) for spec in self._dispatcher.handlers if spec.runs(ValueChanged(entry))]
        order = [ValueState.FAILED, ValueState.PENDING, ValueState.UNKNOWN, ValueState.APPLIED]
        return min(states, key=lambda found: order.index(found[0]), default=(ValueState.STORED, "it has no handler"))

    def _state_of(self, spec: HandlerSpec, entry: ValueEntry) -> tuple[ValueState, str]:
        # The command of a handler may contain secrets.
        name, handler = f"handler {spec.name}" if spec.name else "a handler", self._handlers.get(spec.identity)
        if handler is None or self._record is None:
            return ValueState.UNKNOWN, f"{name} renders a template, which keeps no record of versions"
        if self._record.last(spec.identity, entry.key) == entry.digest:
            return ValueState.APPLIED, ""
        if entry.key in handler.pauses:
            return ValueState.FAILED, f"{name} has failed: {handler.pauses[entry.key][2]}"
        return ValueState.PENDING, f"{name} {'runs' if self._running.get(spec.identity) == entry.key else 'is queued'}"
