"""Runs tasks: handler programs that `serfmp.system.task_server` executes as root. Nothing here blocks.

A run counts as finished only when the server's connection closes, not when the exit code arrives. Until then, the
task's child processes may still be running, and could interfere with the next run.

Tasks survive worker and agent restarts. If a run has an ID, the restarted worker collects its result with
`FollowedTask`.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, cast

import msgspec
from msgspec.structs import replace

from serfmp.errors import system_error_text
from serfmp.events.executors import StartError
from serfmp.events.executors.environment import encode_text
from serfmp.events.executors.script import start_error
from serfmp.events.executors.script_input import script_input
from serfmp.events.handlers.invocation import Invocation
from serfmp.events.handlers.results import CANCELLED, Disposition, Result
from serfmp.model.handler_specs import HandlerSpec, Task
from serfmp.process.child import Child
from serfmp.system.polling import READ, WRITE
from serfmp.system.script_types import READ_SIZE, SHORTAGES
from serfmp.system.sockets import unix_socket
from serfmp.system.task_calls import NO_RESULT, SOCKET, VARIABLES, Call, Report, encode_line

END_TIME: Final = 15.0
"""Seconds beyond the grace period to wait for a stopped task to exit."""

FOLLOW_PAUSE: Final = 1.0
FOLLOW_ATTEMPTS: Final = 60
"""Maximum attempts to reattach to a running task. The task server may be unavailable during an upgrade.

The attempts are `FOLLOW_PAUSE` seconds apart.
"""

_STOP: Final = b"\n"
"""Any byte after the call asks the server to stop the task."""

_UNKNOWN: Final = Result(error=NO_RESULT, disposition=Disposition.UNKNOWN)
_DETACHED: Final = Result(
    error="the task is still running; see: journalctl -u 'serfmp-tasks@*'", disposition=Disposition.DETACHED
)


class TaskExecutor:
    """Runs handlers that have the `task` option."""

    def __init__(self, child: Child) -> None:
        self._child = child

    def start(self, invocation: Invocation, on_end: Callable[[Result], None]) -> TaskRun:
        """Start the handler's task as root.

        Raise `ShortageError` or `StartError` if connecting to `task_server` fails.
        """
        spec, job = invocation.spec, invocation.cause.job
        variables, stdin, _rejected = script_input(invocation.event, self._child.config.node, {})
        is_separate = spec.run.separate and not (job and job.merges_output)
        name = cast("Task", spec.action).name
        call = Call(name, stdin, spec.run.timeout, spec.run.grace, is_separate, called_at=time.monotonic_ns())
        if job:
            call = replace(call, run_id=job.run_id, resumes=job.resumes)
            variables |= job.variables
        call = replace(call, variables={key: encode_text(text) for key, text in variables.items() if key in VARIABLES})
        try:
            return TaskRun(self._child, spec.title, call, invocation.output_limit, on_end)
        except OSError as error:
            if error.errno in SHORTAGES:
                raise start_error(error) from None
            remedy = "tasks require the serfmp-tasks.socket unit, and an agent running as the serfmp user"
            raise StartError(f"cannot connect to {SOCKET}: {system_error_text(error)}; {remedy}") from None

    def retain(self, specs: Collection[HandlerSpec]) -> None:
        """Do nothing: task handlers have no resources to prepare or release between runs."""


class TaskRun:
    """One run of a task. Keeps the last `limit` bytes of output. The constructor may raise OSError."""

    def __init__(self, child: Child, title: str, call: Call, limit: int, on_end: Callable[[Result], None]) -> None:
        self._child = child
        self._title = title
        self._on_end: Callable[[Result], None] | None = on_end
        self._limit = limit
        self.has_id = bool(call.run_id)
        self._started_at = time.monotonic()
        self._result = _UNKNOWN
        self._unparsed = b""
        self.pid = 0
        self.is_answered = False
        """Whether the task server has reported an exit code or an error."""
        self._is_withdrawn = False
        self._unsent = encode_line(call)
        with ExitStack() as cleanup:
            self._socket = cleanup.enter_context(unix_socket())
            self._socket.setblocking(False)
            self._socket.connect(SOCKET)
            child.loop.add(self._socket, self._on_ready, READ | WRITE)
            cleanup.callback(child.loop.remove, self._socket)
            self._cleanup = cleanup.pop_all()

    def progress(self) -> Result:
        """Return the output and elapsed time so far."""
        return replace(self._result, seconds=time.monotonic() - self._started_at)

    def stop(self, grace: float, reason: str) -> None:
        """Ask the task server to stop the task. Stop waiting after `grace` plus `END_TIME` seconds."""
        self.request_end(reason)
        self._cleanup.callback(self._child.loop.call_later(grace + END_TIME, self._end).cancel)

    def request_end(self, reason: str) -> None:
        """Ask the task server to stop the task."""
        self._child.log("WARN", "agent", f"Script '{self._title}' {reason}; sending SIGTERM")
        self._unsent += _STOP
        self._send()  # the task must end even if this worker is killed in the next moment

    def detach(self) -> None:
        """Disconnect from the task and leave it running, because the agent is stopping.

        The server drops a call without an ID that still waits for its turn. Only the server knows whether the turn has
        just come, so such a run ends when it answers.
        """
        if self.is_answered:
            self._end()
        elif self.pid or self.has_id:
            self._end_as(_DETACHED)
        elif len(self._unsent) > len(_STOP):  # the server lacks a part of the call
            self._end_as(CANCELLED)
        else:
            self._is_withdrawn, self._unsent = True, b""
            with suppress(OSError):  # the server has ended; its reports can still be read
                self._socket.shutdown(socket.SHUT_WR)

    def _end_as(self, end: Result) -> None:
        self._result = replace(self._result, error=end.error, disposition=end.disposition)
        self._end()

    def _send(self) -> None:
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except BlockingIOError:
            pass
        except OSError:  # the server has ended; its reports can still be read
            self._unsent = b""
        self._child.loop.change(self._socket, READ | WRITE if self._unsent else READ)

    def _on_ready(self, _events: int) -> None:
        if self._unsent:
            self._send()
        try:
            data = self._socket.recv(READ_SIZE)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        *lines, self._unparsed = (self._unparsed + data).split(b"\n")
        for line in lines:
            with suppress(msgspec.DecodeError):
                self._add(msgspec.json.decode(line, type=Report))
        if self._is_withdrawn and self.is_answered and not self.pid:
            self._end_as(CANCELLED)
        elif self._is_withdrawn and self.pid:
            self.detach()
        elif not data:
            self._end()

    def _add(self, report: Report) -> None:
        self.pid, result = report.pid or self.pid, self._result
        self._result = result = replace(
            result,
            output=self._keep_end(result.output + report.output),
            output_size=result.output_size + len(report.output),
            errors=self._keep_end(result.errors + report.errors),
            errors_size=result.errors_size + len(report.errors),
            error=report.error or result.error,
            timed_out=report.timed_out,
        )
        self.is_answered = report.code is not None or bool(report.error)
        if self.is_answered and not report.is_unknown:
            self._result = result = replace(result, disposition=Disposition.ENDED)
        if (code := report.code) is not None:
            self._result = replace(result, code=code if code >= 0 else None, signal=max(0, -code), error="")

    def _keep_end(self, output: bytes) -> bytes:
        return output[-self._limit :] if self._limit else b""

    def _end(self) -> None:
        self._cleanup.close()
        on_end, self._on_end = self._on_end, None  # it refers to this run, which would wait for a garbage collection
        if on_end is not None:
            on_end(self.progress())


class FollowedTask:
    """Reattaches to a task run that a previous worker started. Calls `on_end` once, never from the constructor."""

    def __init__(self, child: Child, title: str, run_id: str, limit: int, on_end: Callable[[Result], None]) -> None:
        self._child = child
        self._on_end = on_end
        self._connect = partial(TaskRun, child, title, Call("", run_id=run_id), limit, self._on_call_end)
        self._run: TaskRun | None = None
        self._last = _UNKNOWN
        self._attempts = 0
        self._stop_reason = ""
        child.loop.call_soon(self._call)

    @property
    def pid(self) -> int:
        """The task's process ID; 0 while it is not known."""
        return self._run.pid if self._run else 0

    def progress(self) -> Result:
        """Return the output so far."""
        return self._run.progress() if self._run else self._last

    def stop(self, reason: str) -> None:
        """Ask `serfmp.system.task_server` to stop the task. That server enforces the grace period."""
        self._stop_reason = reason
        if self._run:
            self._run.request_end(reason)

    def _call(self) -> None:
        self._attempts += 1
        try:
            self._run = self._connect()
        except OSError:
            self._on_call_end(self._last)
            return
        if self._stop_reason:
            self._run.request_end(self._stop_reason)

    def _on_call_end(self, result: Result) -> None:
        is_answered = self._run is not None and self._run.is_answered
        self._run, self._last = None, result
        if is_answered or self._attempts >= FOLLOW_ATTEMPTS:
            self._on_end(result)
        else:
            self._child.loop.call_later(FOLLOW_PAUSE, self._call)
