"""A worker process: runs event handlers.

The supervisor divides the handlers among the workers, and starts a worker with its first handler. Each worker gets the
events for its handlers from the detector, queues an invocation of every matching handler, runs the scripts, and sends
their output as responses to queries.

The worker acknowledges an event when the ledger, which survives the worker, contains its invocations. Its successor
continues from there, and reports the runs that were interrupted.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable
from functools import partial
from typing import Annotated, Any, Final

from msgspec.structs import replace

from serfmp.bound import Bound
from serfmp.events.environment_file import read_variables
from serfmp.events.invocation import Invocation, script_input
from serfmp.events.lanes import QUEUED_BYTES_LIMIT, SLOTS, Lanes
from serfmp.events.ledger import NUMBER_STEP, Ledger
from serfmp.events.query_answers import QueryAnswers
from serfmp.events.results import Result, Results, fit_rows, log_lines, outcome
from serfmp.events.retries import Retries
from serfmp.events.runner import STOP_POLL, Runner
from serfmp.model import plain
from serfmp.model.events import Event, HandlersChanged, MemberEvent
from serfmp.model.handler_specs import MEMBER_KINDS, HandlerSpec
from serfmp.model.run_policy import UNTIL_DONE, Overflow
from serfmp.plurals import counted
from serfmp.process import frames
from serfmp.process.background import BackgroundThread
from serfmp.process.child import Child
from serfmp.process.detector_channel import DetectorChannel
from serfmp.process.table import Table

INPUT_LIMIT: Final[Annotated[int, Bound("the event is not handled; logged", "serfmp.events.too_large")]] = (
    2 * 1024 * 1024
)
"""Maximum number of bytes of input of an invocation."""

EVENTS_TIME: Final = 0.05
"""Seconds per loop iteration for queuing events. With many handlers, a burst would alarm the watchdog."""

DROP_REPORT_PERIOD: Final = 1.0
"""Seconds over which dropped invocations are counted for one log line."""

TABLE_ROWS: Final[Annotated[int, Bound("the others are left out")]] = 256
"""Maximum number of handlers that monitors see."""

TABLE_PERIOD: Final = 5.0
"""Seconds after which the handler table is reported again, because rpc may have been restarted."""

LAST_EVENTS: Final[Annotated[int, Bound("the oldest event is forgotten", memory="it * LAST_EVENT_MEMBERS * 1024")]] = (
    256
)
"""Maximum number of handlers whose last event is kept for `serfmp handlers run`."""

LAST_EVENT_MEMBERS: Final = 64
"""Maximum number of members in an event that is kept: with 512 bytes of tags each, 32 KiB."""

ANSWER_TIME: Final = 0.5
"""Seconds that a stopping worker waits until the detector has sent the last responses to queries."""


class Worker:
    """The handlers of one worker process, from the event to the end of the run."""

    def __init__(self, child: Child) -> None:
        self._child = child
        self._loop = child.loop
        self._counters = child.metrics.counters
        self._results = Results()
        self._last_events: OrderedDict[str, Event] = OrderedDict()
        """By handler identity."""
        self._dropped: Counter[tuple[str, str, int]] = Counter()
        """Number of invocations dropped since the last log line, by handler, queue policy and limit."""
        self._expired: Counter[str] = Counter()
        """Number of queries whose deadline passed in the queue since the last log line, by handler."""
        self._rows: list[dict[str, Any]] = []
        """The handler table as last reported."""
        self._rows_due_at = 0.0
        self._stopping = False
        self._exit_at = 0.0
        """Latest time of the exit; 0 until all scripts have ended."""
        # A ledger that was erased does not know which numbers have been used: each generation begins with higher ones.
        first = (child.generation << 40) + child.start.index % NUMBER_STEP
        self._table = Table(child.descriptors["ledger"])
        self._ledger = Ledger(self._table, first, child.start.handlers)
        self._input_limit = min(INPUT_LIMIT, self._table.capacity // 8)
        """Less than `INPUT_LIMIT` only if a limit of file size makes the table small."""
        self._lanes = Lanes()
        self._received: deque[Event | HandlersChanged] = deque()
        """Events that are not in the ledger yet. The detector's window of unacknowledged events limits them."""
        # Before the channel subscribes again, which acknowledges all that it has received.
        child.on_restart("detector", lambda _generation: self._take_events(math.inf))
        after, events = self._ledger.last_event, self._wanted_events()
        self._detector = DetectorChannel(
            child, members=False, on_event=self._received.append, after=after, events=events
        )
        self._answers = QueryAnswers(self._detector, self._ledger.invocations, self._log)
        self._files = BackgroundThread(self._loop, "environment files", SLOTS)
        """Reads the `env_file` of handlers, so that a frozen disk delays no handler without one."""
        self._prepared: deque[Invocation] = deque()
        """Invocations in flight whose `env_file` has been read. Later ones of their groups wait until they start."""
        self._retries = Retries(self._loop, self._ledger, self._lanes)
        self._recover()
        self._render_all()
        # Before the hook of the runner, which starts what this one queues.
        self._loop.before_wait.append(self._take_events)
        self._runner = Runner(child, self)
        self._loop.before_wait.append(self._compact_ledger)
        child.on(frames.Stop, self._on_stop)
        child.respond_to("handlers", self._handler_rows)
        child.respond_to("run", lambda body: self._run_again(*body))
        child.reporter.before_metrics.append(self._before_report)

    def _recover(self) -> None:
        """Continue with what an earlier generation has left in the ledger."""
        for invocation in self._ledger.interrupted:
            self._counters["serfmp.events.cut_short"] += 1
            self._log(
                "WARN",
                f"Script '{invocation.spec.title}' was cut short, because the process that ran it died; "
                f"event '{invocation.given.kind}' is not handled again",
            )
        # After the log lines, which would otherwise be missing if this process is killed as well.
        self._ledger.finish(self._ledger.interrupted)
        for invocation in self._ledger.interrupted:
            self._answers.on_failure(invocation, b"cut short")
        now = self._loop.clock()
        for invocation in list(self._ledger.invocations.values()):
            if invocation.retry_at > now:
                self._retries.adopt(invocation)
            else:
                self._drop(self._lanes.push(invocation))

    # --- events -------------------------------------------------------------------------------------------------------

    def _take_events(self, seconds: float = EVENTS_TIME) -> None:
        if not self._received:
            return
        until = self._loop.clock() + seconds
        while self._received:
            self._on_event(self._received.popleft())
            if self._loop.clock() > until:
                self._loop.skip_wait()
                return

    def _on_event(self, event: Event | HandlersChanged) -> None:
        if isinstance(event, HandlersChanged):
            specs = map(HandlerSpec.from_plain, event.handlers.get(self._child.name, ()))
            self._ledger.change_handlers(event.sequence, specs)
            self._detector.filter_events(self._wanted_events(), lambda _value, _error: None)
            self._retries.drop_outdated()
            self._render_all()
        else:
            matching = [spec for spec in self._ledger.handlers for _ in range(spec.runs(event))]
            self._keep_last_event(event, matching)
            for invocation in self._record(event, matching):
                self._queue(invocation, coalesce=isinstance(event, MemberEvent))
        self._make_room()
        self._detector.acknowledge(event.sequence)

    def _wanted_events(self) -> list[str]:
        patterns = {str(pattern) for spec in self._ledger.handlers for pattern in spec.patterns}
        return ["handlers", *sorted(patterns)]

    def _keep_last_event(self, event: Event, specs: Iterable[HandlerSpec]) -> None:
        is_kept = not isinstance(event, MemberEvent) or len(event.members) <= LAST_EVENT_MEMBERS
        for spec in specs:
            self._last_events.pop(spec.identity, None)
            if is_kept:
                self._last_events[spec.identity] = event
        while len(self._last_events) > LAST_EVENTS:
            self._last_events.popitem(last=False)

    def _record(self, event: Event, specs: list[HandlerSpec], *, is_manual: bool = False) -> list[Invocation]:
        """Record an invocation of each of these handlers in the ledger, and return them.

        `is_manual`: a user asked for the run, so its output is not a response.
        """
        given, rejected = script_input(event, self._child.config.node, self._child.config.tags)
        if is_manual:
            given.deadline, given.query = 0.0, None
        if specs and len(given.stdin) > self._input_limit:
            self._counters["serfmp.events.too_large"] += 1
            size, limit = len(given.stdin), self._input_limit
            self._log("WARN", f"Event '{given.kind}' has {size} bytes of input, more than {limit}; it is not handled")
            specs = []
        if specs:
            for name in rejected:
                self._log("WARN", f"{name} is not passed to the handlers of event '{given.kind}': it holds a NUL byte")
        return self._ledger.add(event, given, specs)

    def _queue(self, invocation: Invocation, *, coalesce: bool) -> None:
        if coalesce and invocation.spec.queue.overflow is Overflow.COALESCE:
            last = self._lanes.last_queued(invocation)
            if (
                last is not None
                and last.spec == invocation.spec
                and last.given.environment == invocation.given.environment
                and last.size + invocation.size <= self._input_limit
            ):
                self._lanes.grow(last, invocation.size)
                self._ledger.merge(last, invocation)
                self._counters["serfmp.events.coalesced"] += 1
                return
        self._drop(self._lanes.push(invocation))
        if invocation.spec.template:
            self._retries.drop_outdated()

    def _render_all(self) -> None:
        """Run the handlers that keep a file in step with the members: after a start, and after a reload."""
        for spec in self._ledger.handlers:
            kinds = [kind for kind in MEMBER_KINDS if spec.template and spec.runs(MemberEvent(0, kind, ()))]
            if kinds:
                event = MemberEvent(self._ledger.last_event, kinds[0], ())
                for invocation in self._record(event, [spec], is_manual=True):
                    self._queue(invocation, coalesce=False)

    def _make_room(self) -> None:
        """Drop queued invocations while the ledger is full.

        The limits of the queues do not count invocations in flight, nor the handlers of earlier configurations.
        """
        while self._ledger.is_full and (oldest := self._lanes.drop_from_largest()) is not None:
            self._drop([oldest])

    def _drop(self, dropped: list[Invocation]) -> None:
        if not dropped:
            return
        self._log_drops_soon()
        self._ledger.finish(dropped)
        for invocation in dropped:
            policy = invocation.spec.queue
            self._counters["serfmp.events.dropped"] += 1
            self._dropped[invocation.spec.title, policy.overflow, policy.limit] += 1
            self._results.history(invocation.spec).dropped += 1
            self._answers.on_failure(invocation, b"dropped, because too many runs of the handler wait")

    def _log_drops_soon(self) -> None:
        if not (self._dropped or self._expired):
            self._loop.call_later(DROP_REPORT_PERIOD, self._log_drops)

    def _log_drops(self) -> None:
        for (title, overflow, limit), number in self._dropped.items():
            which = "newest were refused" if overflow == Overflow.DROP_NEWEST else "oldest that waited were dropped"
            self._log(
                "WARN",
                f"Script '{title}' is too slow for its events: the {number} {which} "
                f"(limits: {counted(limit, 'event')} of a handler, {QUEUED_BYTES_LIMIT} bytes in all, "
                f"{self._ledger.size_limit} with those that run)",
            )
        for title, number in self._expired.items():
            self._log("WARN", f"Queries that timed out before the script '{title}' could start: {number}")
        self._dropped.clear()
        self._expired.clear()

    # --- runs ---------------------------------------------------------------------------------------------------------

    def next_invocation(self) -> Invocation | None:
        """Return the invocation whose script starts next, and record that it has begun."""
        now = self._loop.clock()
        while (invocation := self._next_prepared() or self._lanes.next()) is not None:
            file = invocation.spec.run.environment_file
            if 0.0 < invocation.given.deadline < now:
                self._counters["serfmp.queries.late"] += 1
                self._log_drops_soon()
                self._expired[invocation.spec.title] += 1
                self._ledger.finish([invocation])
                self._lanes.finish(invocation)
            elif file and invocation.variables is None:
                self._lanes.set_paused(invocation, True)
                warnings: list[str] = []
                read = partial(read_variables, file, warnings.append)
                self._files.submit(read, partial(self._on_variables, invocation, warnings))
            else:
                self._ledger.begin(invocation)
                return invocation
        return None

    def _next_prepared(self) -> Invocation | None:
        if not self._prepared:
            return None
        self._lanes.set_paused(self._prepared[0], False)
        return self._prepared.popleft()

    def _on_variables(
        self, invocation: Invocation, warnings: list[str], variables: dict[bytes, bytes] | None, error: str
    ) -> None:
        """Let an invocation start, now that the `env_file` of its handler has been read."""
        history = self._results.history(invocation.spec)
        if warnings != history.file_warnings:
            history.file_warnings = warnings
            for warning in warnings:
                self._log("WARN", f"env_file {warning}")
        if variables is None:
            path = invocation.spec.run.environment_file.removeprefix("-")
            self._lanes.set_paused(invocation, False)
            self.on_result(invocation, Result(error=f"env_file {path}: {error.removeprefix(f'{path}: ')}"))
        else:
            invocation.variables = variables
            self._prepared.append(invocation)

    def requeue(self, invocation: Invocation) -> None:
        """Requeue an invocation whose script cannot be started now."""
        self._ledger.cancel(invocation)
        self._lanes.requeue(invocation)

    def on_result(self, invocation: Invocation, result: Result) -> None:
        """Handle the end of a run."""
        self._results.add(invocation, result)
        self._child.metrics.sample(f"agent.invoke.{invocation.spec.title}", result.seconds * 1000)
        if self._child.is_monitored:
            body = outcome(invocation, result) | {"handler": invocation.spec.title, "event": invocation.given.kind}
            self._child.reporter.publish("handler.ended", body)
        pause = self._retries.schedule(invocation) if result.reason and not self._stopping else None
        if pause is None:
            self._ledger.finish([invocation])
            self._lanes.finish(invocation)
            self._counters["serfmp.events.failed" if result.reason else "serfmp.events.finished"] += 1
        for level, text in log_lines(invocation, result):
            self._log(level, text)
        if pause is None:
            self._answers.on_result(invocation, result)
        else:
            self._counters["serfmp.events.retried"] += 1
            retries = invocation.spec.queue.retries
            left = "" if retries == UNTIL_DONE else f" (tries left: {retries - invocation.attempt + 1})"
            self._log("INFO", f"Script '{invocation.spec.title}' is tried again in {pause:g} s{left}")

    def _compact_ledger(self) -> None:
        if self._table.compact_some():
            self._loop.skip_wait()

    # --- commands and monitoring --------------------------------------------------------------------------------------

    def _handler_rows(self, _body: None) -> list[dict[str, Any]]:
        runs = self._runner.rows()
        rows = self._results.rows(self._ledger.handlers, self._lanes)
        return fit_rows([{**row, "runs": runs.get(row["id"], [])} for row in rows])

    def _run_again(self, identity: str, given: list[Any] | None, default: list[Any]) -> dict[str, Any] | None:
        """Run a handler for the `given` event, or for its last one, or for the `default`.

        Return None if the handler is not at this worker, or its queue is full. The output does not answer a query.
        """
        spec = next((spec for spec in self._ledger.handlers if spec.identity == identity), None)
        if spec is None:
            return None
        last = self._last_events.get(identity) if given is None else None
        event: Any = last or plain.from_plain(given or default)
        created = self._record(replace(event, sequence=self._ledger.last_event), [spec], is_manual=True)
        if not created:
            return None
        self._queue(created[0], coalesce=False)
        self._make_room()
        if created[0].number not in self._ledger.invocations:
            return None  # dropped
        return {"invocation": created[0].number, "last": last is not None}

    def _before_report(self) -> None:
        gauge = self._child.metrics.gauge
        gauge("serfmp.queue.invocations", self._lanes.queued)
        gauge("serfmp.queue_limit.invocations", sum(spec.queue.limit for spec in self._ledger.handlers))
        gauge("serfmp.handlers.running", self._lanes.in_flight)
        rows = self._results.rows(self._ledger.handlers[:TABLE_ROWS], self._lanes)
        for row in rows:
            del row["runs"]
            row["last"] = row["last"][-1] if row["last"] else None
        now = self._loop.clock()
        if rows != self._rows or now >= self._rows_due_at:
            self._rows, self._rows_due_at = rows, now + TABLE_PERIOD
            self._child.reporter.publish("handler.table", {"handlers": rows})

    # --- stopping -----------------------------------------------------------------------------------------------------

    def _on_stop(self, stop: frames.Stop) -> None:
        self._stopping = True
        self._runner.stop(stop.grace, self._on_stopped)

    def _on_stopped(self) -> None:
        """Exit once the detector has sent the responses to queries."""
        if self._exit_at:
            return
        self._exit_at = self._loop.clock() + ANSWER_TIME
        self._log_drops()
        if self._lanes.queued:
            queued = counted(self._lanes.queued, "invocation of a handler is", "invocations of handlers are")
            self._log("WARN", f"{queued} given up, because the agent stops")
        self._wait_for_answers()

    def _wait_for_answers(self) -> None:
        if self._answers.unanswered and self._detector.live and self._loop.clock() < self._exit_at:
            self._loop.call_later(STOP_POLL, self._wait_for_answers)
        else:
            self._loop.stop()

    def _log(self, level: str, text: str) -> None:
        self._child.log(level, "agent", text)


def main(child: Child) -> None:
    """Run a worker process."""
    Worker(child)
    child.ready()
    child.loop.run()
