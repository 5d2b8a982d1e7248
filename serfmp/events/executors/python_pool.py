"""A pool of processes that serves the calls of one Python handler or module.

An event or query handler has at most `concurrency` processes, including those that are still shutting down. So with a
concurrency of 1, all calls share the same globals, and a replacement process can reuse its predecessor's port or lock.

If a process dies during a call, the run fails, and is repeated only if the handler sets `retries`. If an import fails,
so does the oldest waiting run.

A process is replaced after a reload, when its `env_file` changes, or on reaching `max_runs`, `max_memory` or
`max_failures`. Retries also get a new process, because a library may cache a dead connection. Extra processes started
under load exit after `SPARE_TIME` idle seconds. Pools that serve queries are exempt from this timeout, because queries
would expire while new processes start.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from serfmp.events.executors import PreparedRun, ShortageError, StartError
from serfmp.events.executors.sandbox_failures import explain_sandbox
from serfmp.events.executors.stopping import await_end
from serfmp.events.handlers.lanes import SLOTS
from serfmp.events.handlers.results import Result, last_errors

if TYPE_CHECKING:
    from serfmp.events.executors.python_process import HandlerProcess, Interruption, Variables
    from serfmp.events.handlers.invocation import Invocation
    from serfmp.model.handler_specs import HandlerSpec
    from serfmp.process.child import Child
    from serfmp.process.loop import Timer

IMPORT_PAUSE: Final = 1.0
"""Seconds between import attempts. Each failure consumes a queued event, so rapid retries would empty the queue."""

EARLY_PAUSE: Final = 30.0
"""Seconds for which preloading is disabled after a handler process fails before its first call."""

SPARE_TIME: Final = 30.0
"""Idle seconds after which a spare handler process exits, so that it stops using memory and process quota."""

_EXPIRED: Final = "the query expired while waiting for a handler process"


class PythonRun(PreparedRun):
    """One call of a Python handler, waiting for a process or running. `spec` is the handler as of the last reload."""

    def __init__(
        self,
        pool: HandlerProcessPool,
        spec: HandlerSpec,
        invocation: Invocation,
        message: bytes,
        output_limit: int,
        on_end: Callable[[Result], None],
    ) -> None:
        super().__init__()
        self.spec = spec
        self.invocation = invocation
        self.message = message
        self.output_limit = output_limit
        self.variables: Variables = None
        self.pid = 0
        self.process: HandlerProcess | None = None
        self.is_withdrawn = False
        self.not_before = pool.clock() if invocation.attempt else 0.0
        """Only a process started at or after this time may take the call, so retries get fresh processes."""
        self._pool = pool
        self._on_end: Callable[[Result], None] | None = on_end
        self._interruption: Interruption | None = None
        self._kills_at = 0.0
        self._result: Result | None = None
        """The call's result, saved because the handler process may be reused before this call's subprocesses exit."""

    def begin(self, process: HandlerProcess) -> None:
        """Record that the call was sent to this handler process, and run the `on_begin` callbacks."""
        self.process, self.pid, self.message = process, process.group.pid, b""
        callbacks, self.on_begin = self.on_begin, None
        for callback in callbacks or ():
            callback()

    def end(self, result: Result) -> None:
        """Report the run's result, at most once. An interrupted run first waits for its subprocesses to exit."""
        on_end, self._on_end = self._on_end, None  # it refers to this run, which would wait for a garbage collection
        if on_end is None:
            return
        if (result.code or result.failure) and not result.explanation:
            is_check = self.invocation.cause.tick is not None
            result = replace(result, explanation=explain_sandbox(result, is_check=is_check))
        self._result = result
        if (interruption := self._interruption) is None:
            on_end(result)
            return

        def on_gone() -> None:
            on_end(replace(result, survivors=tuple(program.pid for program in interruption.programs)))

        loop = self._pool.child.loop
        await_end(loop, interruption, max(0.0, self._kills_at - loop.clock()), self._warn, on_gone)

    def progress(self) -> Result:
        """Return the call's output and elapsed time so far."""
        return self._result or (self.process.progress() if self.process else Result())

    def is_suspended(self) -> bool:
        """Return whether a signal has suspended the handler process or one of its subprocesses."""
        return self.process is not None and self.process.group.is_suspended()

    def stop(self, grace: float, reason: str, /) -> None:
        """Raise `Interrupted` in the handler function and terminate its subprocesses; kill after `grace` seconds."""
        if self.process is None:
            self._pool.withdraw(self, "stopped while waiting for a handler process")
        elif self._result is None:
            # Checks log only changes of their state.
            text = "" if self.invocation.cause.tick else f"Script '{self.spec.title}' {reason}"
            self._interruption, self._kills_at = self.process.interrupt(grace, text), self._pool.clock() + grace

    def _warn(self, text: str) -> None:
        if not self.invocation.cause.tick:
            self._pool.child.log("WARN", "agent", f"Script '{self.spec.title}' {text}")


class HandlerProcessPool:
    """Assigns Python handler calls to a pool of processes.

    The constructor takes a `start_process(spec, variables)` callback, which must start a process or raise
    `ShortageError` or `StartError`.
    """

    def __init__(self, child: Child, start_process: Callable[[HandlerSpec, Variables], HandlerProcess]) -> None:
        self.child = child
        self._loop = child.loop
        self.clock = child.loop.clock
        self._start_process = start_process
        self.processes: list[HandlerProcess] = []
        """The pool's processes that have not exited, oldest first."""
        self.file_reads = 0
        """Number of `env_file` reads in progress, for runs or for pre-starting processes."""
        self._waiting: deque[PythonRun] = deque()
        """Runs waiting for a process. The length is limited by worker concurrency and the number of health checks."""
        self._is_wanted = True
        self._pause: Timer | None = None
        self._early_after = 0.0
        self.had_turn = False
        """Whether the executor has tried to pre-start a process for this pool."""
        self.gets_queries = False
        """Whether the pool has ever received a Serf query."""

    @property
    def is_unused(self) -> bool:
        """Whether the pool has neither processes nor pending runs."""
        return not (self.processes or self._waiting or self.file_reads)

    def submit(self, run: PythonRun) -> None:
        """Send a run to an idle process, or queue it. Raise `ShortageError` or `StartError` if spawning fails."""
        # Nearly all calls find an idle process, and the dispatcher has just looked at their deadline.
        if not self._waiting and (process := self._find_process(run)) and self._give(run, process):
            return
        self._waiting.append(run)
        try:
            self._dispatch()
        except (ShortageError, StartError):
            if run in self._waiting:
                self._waiting.remove(run)
                raise

    def submit_later(self, run: PythonRun) -> None:
        """Queue a run, and report any failure to start through the run's result.

        Use this method instead of `submit` after `Executor.start` has returned, when no caller can catch exceptions.
        """
        self._waiting.append(run)
        self._go_on()

    def withdraw(self, run: PythonRun, error: str) -> None:
        """Fail a run that is still waiting for a process, with this error."""
        run.is_withdrawn = True
        if run in self._waiting:
            self._waiting.remove(run)
        self._loop.call_soon(partial(run.end, Result(error=error)))

    def review(self, *, is_wanted: bool) -> None:
        """Shut down outdated or unneeded processes, unless they are running a call.

        Also try again to start processes that a resource shortage had blocked.
        """
        self._is_wanted = is_wanted
        for process in self.processes:
            is_needed = process.load_id == self.child.config.load_id and (is_wanted or self._waiting)
            if not is_needed and (process.is_idle or process.is_starting):
                process.retire()
        for run in [run for run in self._waiting if self._has_expired(run)]:
            self.withdraw(run, _EXPIRED)
        self._go_on()

    def retire_spares(self, kept: int) -> None:
        """Shut down processes that have been idle for `SPARE_TIME` and have no background work.

        The oldest `kept` processes are exempt. So are pools serving queries, which would expire while new processes
        start.
        """
        if self.gets_queries:
            return
        now = self.clock()
        for process in [process for process in self.processes if not process.is_retired][kept:]:
            if process.is_idle and now - process.used_at >= SPARE_TIME:
                if process.has_background_work():
                    process.used_at = now
                else:
                    process.retire()

    def needs_process(self, count: int) -> bool:
        """Return whether another process should be started now to reach `count` processes."""
        return len(self.processes) + self.file_reads < count and self.clock() >= self._early_after

    def start_early(self, spec: HandlerSpec, variables: Variables) -> None:
        """Start a handler process before any run needs it."""
        if self._is_wanted and len(self.processes) < _capacity(spec):
            try:
                self._add_process(spec, variables)
            except (ShortageError, StartError):  # the first run reports it
                self._early_after = self.clock() + EARLY_PAUSE

    # --- giving calls to processes ------------------------------------------------------------------------------------

    def _go_on(self) -> None:
        while self._waiting:
            try:
                self._dispatch()
            except StartError as error:
                self.withdraw(self._waiting[0], str(error))
                continue
            except ShortageError:  # `review` tries again
                pass
            return

    def _dispatch(self) -> None:
        while self._waiting:
            run = self._waiting[0]
            process = self._find_process(run)
            if self._has_expired(run):
                self.withdraw(run, _EXPIRED)
            elif process is None:
                self._provide_processes(run)
                return
            elif self._give(run, process):
                self._waiting.popleft()

    def _give(self, run: PythonRun, process: HandlerProcess) -> bool:
        """Send a call to an idle handler process. Return False if the process has exited."""
        if not process.send(run.message):
            process.retire()
            return False
        process.begin(run.spec.title, run.output_limit, partial(self._on_result, process, run))
        run.begin(process)
        return True

    def _find_process(self, run: PythonRun) -> HandlerProcess | None:
        for process in self.processes:
            if process.is_idle and self._fits(process, run):
                return process
        return None

    def _fits(self, process: HandlerProcess, run: PythonRun) -> bool:
        is_current = process.load_id == self.child.config.load_id and process.variables == run.variables
        return is_current and process.started_at >= run.not_before

    def _has_expired(self, run: PythonRun) -> bool:
        return 0.0 < run.invocation.cause.deadline < self.clock()

    def _provide_processes(self, first: PythonRun) -> None:
        """Start processes for the waiting runs, up to the limit. `first` is a run that no idle process can take."""
        missing = len(self._waiting) - sum(process.is_starting for process in self.processes)
        if missing <= 0:
            return
        for process in self.processes:
            if process.is_idle:
                process.retire()
        if self._pause is None:
            for _ in range(min(missing, _capacity(first.spec) - len(self.processes))):
                self._add_process(first.spec, first.variables)

    def _add_process(self, spec: HandlerSpec, variables: Variables) -> None:
        process = self._start_process(spec, variables)
        self.processes.append(process)
        process.await_import(partial(self._on_import, process), partial(self._on_gone, process))

    # --- what processes report ----------------------------------------------------------------------------------------

    def _on_import(self, process: HandlerProcess, result: Result) -> None:
        if result.reason:
            process.retire()
            self._early_after = self.clock() + EARLY_PAUSE
            if self._pause is None:
                self._pause = self._loop.call_later(IMPORT_PAUSE, self._end_pause)
            if self._waiting and self._fits(process, self._waiting[0]):
                self._waiting.popleft().end(result)
            else:
                output = last_errors(result).decode(errors="replace")
                self.child.log(
                    "WARN",
                    "agent",
                    f"Handler process for '{process.title}' failed to start: {result.reason}\n{output}".strip(),
                )
        self._go_on()

    def _end_pause(self) -> None:
        self._pause = None
        self._go_on()

    def _on_result(self, process: HandlerProcess, run: PythonRun, result: Result) -> None:
        policy, handler = run.spec.run, run.spec.identity
        if result.code or result.failure or result.signal:
            process.failures[handler] += 1
            # The worker repeats the run of a value until it succeeds, each time as a first attempt.
            if process.failures[handler] == policy.max_failures or run.invocation.cause.kind == "value":
                process.retire()
        elif process.failures:
            process.failures.pop(handler, None)
        if process.runs == policy.max_runs:
            process.retire()
        run.end(result)
        if self._waiting:
            self._go_on()

    def _on_gone(self, process: HandlerProcess, was_retired: bool) -> None:
        self.processes.remove(process)
        if not (was_retired or process.runs):
            self._early_after = self.clock() + EARLY_PAUSE
        self._go_on()


def _capacity(spec: HandlerSpec) -> int:
    """Return the maximum number of processes for a handler. A health check needs one per service that uses it."""
    if not spec.patterns:
        return SLOTS
    return 1 if spec.run.shares_process else spec.queue.concurrency
