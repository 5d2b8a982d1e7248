"""Gives a health check the variables of its `env_file`, and masks their values in its results.

Other members and read-only clients see a check's output, and a database client may echo its password. So the values
are masked before anything is stored or logged, and before the output is cut, which could leave half of a password.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cached_property, partial
from typing import Final

from msgspec.structs import replace

from serfmp.events.executors import PreparedRun, Run, ShortageError, StartError, after_begin, script
from serfmp.events.executors.environment_file import read_variables
from serfmp.events.handlers.invocation import Invocation
from serfmp.events.handlers.results import Result
from serfmp.events.handlers.runner import Runner
from serfmp.process.background import BackgroundThread
from serfmp.process.child import Child
from serfmp.process.loop import Loop

READERS: Final = 4
"""Number of threads that read the env files of checks, so that a file on a hung mount fails only its own checks."""

FILES_LIMIT: Final = 1024
"""Maximum number of different env files of checks that wait to be read. Beyond it, the runs of further checks fail."""

_WORD: Final = "[A-Za-z0-9]{5,}"

_Reading = tuple[dict[bytes, bytes], list[str]]
"""The variables of a file, and the warnings about it."""


class CheckStarter:
    """Starts the runs of checks. It reads an `env_file` for each run, so a new password needs no reload."""

    def __init__(self, child: Child, runner: Runner) -> None:
        self._child = child
        self._runner = runner
        self._waiting: dict[str, list[_MaskedRun]] = {}
        """The runs that wait for each file that is being read. A file that hangs is not read a second time."""
        self._warnings: dict[str, list[str]] = {}
        """The last warnings about each file that has any. They are logged again only if they change."""

    def start(self, invocation: Invocation, on_end: Callable[[Result], None]) -> Run:
        """Start a run as `Runner.start` does."""
        path = invocation.spec.run.environment_file
        if not path:
            return self._runner.start(invocation, on_end)
        run = _MaskedRun(self._child.loop, self._runner, invocation, on_end)
        is_being_read = path in self._waiting
        self._waiting[path] = [*(other for other in self._waiting.get(path, ()) if other.is_waiting), run]
        if not is_being_read:
            self._files.submit(partial(_read, path), partial(self._on_read, path))
        return run

    @cached_property
    def _files(self) -> BackgroundThread:
        return BackgroundThread(self._child.loop, "environment files of checks", FILES_LIMIT, threads=READERS)

    def _on_read(self, path: str, reading: _Reading | None, error: str) -> None:
        runs = self._waiting.pop(path)
        if reading is None:
            for run in runs:
                run.give_up(error)
            return
        variables, warnings = reading
        if warnings != self._warnings.pop(path, []):
            for warning in warnings:
                self._child.log("WARN", "agent", f"env_file {warning}")
        if warnings:
            self._warnings[path] = warnings
        for run in runs:
            run.begin(variables)


class _MaskedRun(PreparedRun):
    """A run that waits for its variables, for at most the check's timeout, and then masks their values."""

    def __init__(self, loop: Loop, runner: Runner, invocation: Invocation, on_end: Callable[[Result], None]) -> None:
        super().__init__()
        self._loop = loop
        self._runner = runner
        self._invocation = invocation
        self._on_end = on_end
        self._values: list[str] = []
        self.is_waiting = True
        self._timer = loop.call_later(invocation.spec.run.timeout, partial(self.give_up, "reading it timed out"))
        self.started: Run | None = None
        self.pid = 0

    def begin(self, variables: dict[bytes, bytes]) -> None:
        """Start the check with these variables, unless the run has ended."""
        if not self._end_wait():
            return
        self._invocation.variables = variables
        self._values = [value.decode(errors="surrogateescape") for value in variables.values()]
        try:
            self.started = self._runner.start(self._invocation, lambda result: self._on_end(self._mask(result)))
        except (ShortageError, StartError) as error:
            self._on_end(self._mask(Result(error=str(error))))
        else:
            after_begin(self.started, partial(self._on_begin, self.started))

    def give_up(self, cause: str) -> None:
        """Fail the run if it is still waiting for its variables."""
        if self._end_wait():
            path = self._invocation.spec.run.environment_file.removeprefix("-")
            result = Result(error=f"env_file {path}: {cause.removeprefix(f'{path}: ')}")
            self._loop.call_soon(partial(self._on_end, result))  # a run must not end before `start` has returned it

    def progress(self) -> Result:
        """Return the output and elapsed time so far."""
        return self._mask(self.started.progress()) if self.started else Result()

    def stop(self, grace: float, reason: str) -> None:
        """Stop the check, or the wait for its variables."""
        if self.started:
            self.started.stop(grace, reason)
        else:
            self.give_up(reason)

    def _end_wait(self) -> bool:
        self._timer.cancel()
        was_waiting, self.is_waiting = self.is_waiting, False
        return was_waiting

    def _on_begin(self, started: Run) -> None:
        self.pid = started.pid
        callbacks, self.on_begin = self.on_begin, None
        for callback in callbacks or ():
            callback()

    def _mask(self, result: Result) -> Result:
        output, errors = (
            mask_values(text.decode(errors="surrogateescape"), self._values).encode(errors="surrogateescape")
            for text in (result.output, result.errors)
        )
        return replace(result, output=output, errors=errors, error=mask_values(result.error, self._values))


def mask_values(text: str, values: list[str]) -> str:
    """Return `text` without these values, their lines and long words, and the passwords of the URLs among them.

    A program that misreads a URL or a quoted password prints only a piece of it, as psql does up to a slash.
    """
    if not text:
        return text
    from serfmp.text.redaction import find_by_shape, redact

    parts = {part for value in values for part in (value, *value.splitlines(), *find_by_shape(value))}
    for value in values:
        login = re.match(r"\w+://[^:]*:(.*)@", value)
        parts.update(re.split("[/@]", login[1]) if login else re.findall(_WORD, value))
    return redact(text, parts, is_foreign=True)


def has_exited(run: Run) -> bool:
    """Return whether a check's script has exited, so that its timeout no longer applies."""
    return script.has_exited(run.started or run if isinstance(run, _MaskedRun) else run)


def _read(path: str) -> _Reading:
    warnings: list[str] = []
    return read_variables(path, warnings.append), warnings
