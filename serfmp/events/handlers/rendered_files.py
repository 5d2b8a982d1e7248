"""Logs the warnings of template handlers, and recreates rendered files that were removed."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from serfmp.config.template import FILE_POLL
from serfmp.events.handlers.ledger import Ledger
from serfmp.events.handlers.results import Result
from serfmp.model.events import EventKind, MembersChanged
from serfmp.model.handler_specs import MEMBER_KINDS, HandlerSpec, Render
from serfmp.process.background import BackgroundThread
from serfmp.process.child import Child


class _File(msgspec.Struct):
    """The output file of a template handler whose last run has succeeded."""

    spec: HandlerSpec
    path: Path
    was_seen: bool = False
    """Whether the file has been found on disk after rendering.

    Only then is a missing file recreated. Otherwise a reload command that always moves the file away would cause
    endless runs.
    """
    is_running: bool = False
    """Whether the handler is running.

    The file is not polled for deletion during a run, because the handler's reload command might move it.
    """


class RenderedFiles:
    """Watches the files that template handlers render. `submit(spec, event)` queues a run to recreate a file."""

    def __init__(
        self,
        child: Child,
        ledger: Ledger,
        submit: Callable[[HandlerSpec, MembersChanged], object],
    ) -> None:
        self._child = child
        self._ledger = ledger
        self._submit = submit
        self._files: dict[str, _File] = {}
        self._warnings: dict[str, list[str]] = {}
        """The warnings of each handler's last successful run, by handler identity."""
        self._thread = BackgroundThread(child.loop, "rendered files")
        self._is_looking = False
        child.loop.call_every(FILE_POLL, self._poll)

    def note_start(self, spec: HandlerSpec) -> None:
        """Stop watching a template handler's output file for deletion while the handler runs."""
        if file := self._files.get(spec.identity):
            file.is_running = True

    def note_result(self, spec: HandlerSpec, result: Result) -> None:
        """After a successful render, log new warnings. Watch for deletion of files rendered from cluster state."""
        former = self._files.pop(spec.identity, None)
        if result.code != 0 or not isinstance(spec.action, Render):
            return
        warnings = re.findall(r"\[WARN\] (render: [^\r\n]*)", (result.output + result.errors).decode(errors="replace"))
        for text in warnings:
            if text not in self._warnings.get(spec.identity, ()):  # every run reads the template, and warns again
                self._child.log("WARN", "agent", text)
        self._warnings[spec.identity] = warnings
        if _follows_cluster(spec):
            file = self._files[spec.identity] = _File(spec, Path(spec.run.directory, spec.action.destination))
            file.was_seen = former is not None and former.was_seen  # it may have been removed during this run
            self._look([file])

    def _poll(self) -> None:
        current = {spec.identity for spec in self._ledger.handlers}
        self._files = {identity: file for identity, file in self._files.items() if identity in current}
        self._warnings = {identity: texts for identity, texts in self._warnings.items() if identity in current}
        idle = [file for file in self._files.values() if not file.is_running]
        if idle and not self._is_looking:  # a frozen disk must not fill the queue of the thread
            self._look(idle)

    def _look(self, files: list[_File]) -> None:
        self._is_looking = True
        self._thread.submit(partial(_find_existing, files), partial(self._on_looked, files))

    def _on_looked(self, files: list[_File], existing: list[bool] | None, _error: str) -> None:
        self._is_looking = False
        for file, exists in zip(files, existing or (), strict=False):
            if exists:
                file.was_seen = True
            elif file.was_seen and self._files.get(file.spec.identity) is file and file.spec in self._ledger.handlers:
                del self._files[file.spec.identity]
                self._child.log("INFO", "agent", f"render: {file.path} was removed; recreating it")
                self._submit(file.spec, MembersChanged(0, EventKind.MEMBER_UPDATE, ()))


def _follows_cluster(spec: HandlerSpec) -> bool:
    """Return whether member or value events trigger a handler, as opposed to only user events or queries."""
    follows_members = any(spec.runs(MembersChanged(0, kind, ())) for kind in MEMBER_KINDS)
    return follows_members or any(pattern.kind is EventKind.VALUE for pattern in spec.patterns)


def _find_existing(files: list[_File]) -> list[bool]:
    return [os.path.exists(file.path) for file in files]  # noqa: PTH110  Path.exists may raise
