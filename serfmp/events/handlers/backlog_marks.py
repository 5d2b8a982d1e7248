"""Marks on the disk which handlers have a backlog, so that the next agent can report what a kill or a power cut lost.

A handler has a *backlog* while it has unfinished runs for user events. After `MARK_AFTER` seconds, its worker writes a
file for it, and removes the file when the backlog is gone. So a host whose handlers keep up writes nothing. An orderly
stop removes all marks once it has saved the runs (`serfmp.agent.handover`).

A mark has event names, but no payloads, and the runs are not resumed. That would need an fsync before each run, or a
handler that calls `reboot -f` would loop, and then a hung disk would stop all handlers.
"""

from __future__ import annotations

import math
import re
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from serfmp.bound import Bound
from serfmp.errors import UserError
from serfmp.events.handlers.succession import Traits
from serfmp.model.handler_specs import Task
from serfmp.process.packing import pack, unpack
from serfmp.process.state_files import read_state, write_state
from serfmp.text.digests import short_digest

if TYPE_CHECKING:
    from serfmp.events.handlers.ledger import Ledger
    from serfmp.events.handlers.runner import Runner
    from serfmp.model.handler_specs import HandlerSpec
    from serfmp.process.child import Child

FORMAT: Final = 1

MARK_AFTER: Final = 5.0
"""Seconds that a backlog must last before it is marked, and the minimum between two updates of its mark."""

POLL_PERIOD: Final = 1.0

MARKED_NAMES: Final[Annotated[int, Bound("only the oldest are reported after a kill")]] = 8
"""Maximum number of event names that are stored for a handler with a backlog."""

_FILE_NAME: Final = r"handler-[0-9a-f]+"

_NOTE: Final = "backlog-marks"
"""The key in `Ledger.notes` of the handlers that may have a file, which a restarted worker must still remove."""


class Mark(msgspec.Struct):
    """The content of a handler's file."""

    node: str
    handler: Traits
    events: list[str]
    """The labels of the unfinished runs, such as `user:deploy`."""


class _Backlog(msgspec.Struct):
    due_at: float
    """The earliest time of the next write."""
    marked: list[str] = []


def read_marks(prefix: str) -> list[Mark]:
    """Return the marks that an earlier agent left, without any that cannot be read. This blocks."""
    marks = []
    for path in _list_files(prefix):
        with suppress(UserError, ValueError):
            marks.append(msgspec.convert(unpack(read_state(path, FORMAT) or b""), Mark))
    return marks


def remove_marks(prefix: str) -> None:
    """Remove all marks, as far as the disk allows. This blocks."""
    with suppress(UserError, OSError):
        for path in _list_files(prefix):
            write_state(path, FORMAT, None)
        _directory(prefix).rmdir()


def _list_files(prefix: str) -> list[str]:
    try:
        return sorted(str(path) for path in _directory(prefix).iterdir() if re.fullmatch(_FILE_NAME, path.name))
    except OSError:
        return []


def _directory(prefix: str) -> Path:
    return Path(f"{prefix}.backlog")


class BacklogMarks:
    """Keeps the marks of one worker's handlers up to date, with one write at a time on the disk thread."""

    def __init__(self, child: Child, ledger: Ledger, runner: Runner) -> None:
        self._child = child
        self._ledger = ledger
        self._runner = runner
        self._stored: set[str] = set(unpack(ledger.notes.get(_NOTE) or pack([])))
        self._backlogs: dict[str, _Backlog] = {}
        self._is_writing = False
        self._retry_at = -math.inf
        self._last_error = ""
        child.loop.call_every(POLL_PERIOD, self._update)

    def _update(self) -> None:
        now, unfinished = self._child.loop.clock(), self._list_unfinished()
        self._backlogs = {one: self._backlogs.get(one) or _Backlog(now + MARK_AFTER) for one in unfinished}
        if self._is_writing or now < self._retry_at:
            return
        for identity in self._stored - unfinished.keys():
            self._write(identity, None)
            return
        for identity, (spec, events) in unfinished.items():
            backlog = self._backlogs[identity]
            if now >= backlog.due_at and set(events) != set(backlog.marked):
                self._write(identity, Mark(self._child.config.node, Traits.of(spec), events))
                return

    def _list_unfinished(self) -> dict[str, tuple[HandlerSpec, list[str]]]:
        found: dict[str, tuple[HandlerSpec, list[str]]] = {}
        for one in self._ledger.invocations.values():
            survives_agent = isinstance(one.spec.action, Task) and self._runner.find(one.number)
            if one.cause.kind == "user" and not survives_agent:
                _, events = found.setdefault(one.spec.identity, (one.spec, []))
                if len(events) < MARKED_NAMES and one.cause.label not in events:
                    events.append(one.cause.label)
        return found

    def _write(self, identity: str, mark: Mark | None) -> None:
        def on_written(_value: None, error: str) -> None:
            self._is_writing, now = False, self._child.loop.clock()
            if error and error != self._last_error:
                self._child.log("WARN", "agent", f"Cannot record which handlers have a backlog: {error}")
            self._last_error = error
            if error:
                self._retry_at = now + MARK_AFTER
                return
            if mark is None:
                self._set_stored(self._stored - {identity})
            elif identity in self._backlogs:
                self._backlogs[identity] = _Backlog(now + MARK_AFTER, mark.events)
            self._update()

        self._is_writing = True
        self._set_stored(self._stored | {identity})
        path = _directory(self._child.config.handover_prefix) / f"handler-{short_digest(pack(identity))}"
        content = None if mark is None else pack(mark)
        self._child.disk.submit(partial(write_state, str(path), FORMAT, content), on_written)

    def _set_stored(self, stored: set[str]) -> None:
        self._stored = stored
        self._ledger.set_note(_NOTE, pack(sorted(stored)) if stored else b"")
