"""Runs the health checks of the local services, and reports their states to the detector, which sets the tags.

Checks go to the runner directly. They are in no lane and not in the ledger, so they never wait behind a handler, and
the successor of a killed worker begins again. Checks with the same period run together, which saves wake-ups.

A service has at most one run. At its timeout the run counts as a failure, even if its process cannot be killed; each
period in which that process still exists is another failure.

The detector keeps a service passing only for `LEASE`. So the services of a worker that is stuck or cannot be restarted
go down, and a quick restart of the worker changes no tag.
"""

import itertools
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
from msgspec import structs

from serfmp.events.executors import Run, ShortageError, StartError
from serfmp.events.invocation import Cause, Invocation, Tick
from serfmp.events.results import Result
from serfmp.events.runner import Runner
from serfmp.model.check_status import CheckStatus
from serfmp.model.requests import HealthRequest
from serfmp.process.child import Child
from serfmp.process.detector_channel import DetectorChannel
from serfmp.process.loop import Timer
from serfmp.services.health import Health
from serfmp.services.specs import CHECK_GRACE, CheckSpec, ServiceSpec
from serfmp.wire.address import to_text

LEASE: Final = 10.0
"""Seconds after the last report after which the detector sets a service down. The watchdog replaces a worker sooner."""

RENEWAL_PERIOD: Final = 2.0
"""Seconds between reports without a change."""


class _Check(msgspec.Struct, eq=False):
    spec: CheckSpec
    health: Health
    status: CheckStatus
    """As of the last result."""
    timer: Timer | None = None
    """Starts the next run."""
    run: Run | None = None
    """The run that has not ended."""
    began: float = 0.0
    deadline: Timer | None = None
    """Fails the run at its timeout. None once the run has its result, or if the result is not wanted."""
    is_due: bool = False
    """Whether the next run starts as soon as this one has ended."""


class Checks:
    """The health checks of the agent. `configure` starts them."""

    def __init__(self, child: Child, detector: DetectorChannel, runner: Runner) -> None:
        self._child = child
        self._loop = child.loop
        self._detector = detector
        self._runner = runner
        self._checks: dict[str, _Check] = {}
        """By service."""
        self._numbers = itertools.count(-1, -1)
        """Numbers of invocations, apart from those of the ledger."""
        self._is_asking = False
        self._needs_report = False
        self.on_result: list[Callable[[], None]] = []
        """Called after each result."""
        self._loop.call_every(RENEWAL_PERIOD, self._report_soon)
        child.reporter.before_metrics.append(self._before_metrics)

    def configure(self, services: tuple[ServiceSpec, ...]) -> None:
        """Check these services from now on. A service keeps its state unless its port has changed."""
        old, self._checks = self._checks, {}
        for service in services:
            if (spec := service.check) is None:
                continue
            status = CheckStatus(service.name, service.port, spec.text, is_passing=False)
            check = old.pop(service.name) if service.name in old else _Check(spec, Health(spec.timing), status)
            self._checks[service.name] = check
            if check.timer is None or (check.spec, check.status.port) != (spec, service.port):
                if check.status.port != service.port:
                    check.health, check.status = Health(spec.timing), status
                check.spec, check.health.timing = spec, spec.timing
                check.status = structs.replace(check.status, check=spec.text)
                self._restart(check)
        for check in old.values():
            self._cancel(check)

    def stop(self) -> None:
        """End all runs at once, so that they do not delay the exit. The states stay as they are."""
        for check in self._checks.values():
            self._cancel(check)

    def rows(self) -> list[CheckStatus]:
        """Return the status of each check."""
        now = self._loop.clock()
        return [structs.replace(check.status, held_for=check.health.held_for(now)) for check in self._checks.values()]

    def run_now(self) -> None:
        """Run all checks at once and end their holds, because a rollout has restarted the services."""
        for check in self._checks.values():
            check.health.forget_falls()
            self._restart(check)

    def verified_since(self, since: float) -> list[str]:
        """Return a text for each service that has not passed `rise` runs in a row that began at this time or later."""
        return [
            f"{name}: {check.status.error or f'the check has not passed {check.spec.timing.rise} times in a row yet'}"
            for name, check in self._checks.items()
            if not check.health.is_verified(since)
        ]

    # --- runs ---------------------------------------------------------------------------------------------------------

    def _cancel(self, check: _Check) -> None:
        """Start no further run, and end the current one without a result."""
        check.is_due = False
        if check.timer is not None:
            check.timer.cancel()
        if self._takes_result(check) and check.run is not None:
            check.run.stop(CHECK_GRACE, "is cancelled")

    def _restart(self, check: _Check) -> None:
        self._cancel(check)
        if not self._runner.is_stopping:
            check.timer = self._loop.call_later(0.0, partial(self._on_tick, check))

    def _on_tick(self, check: _Check) -> None:
        timing, now = check.spec.timing, self._loop.clock()
        at = self._loop.next_multiple(timing.every)
        # After the first run, which is at any time, the next multiple may be too near to show anything new.
        check.timer = self._loop.call_at(
            at + timing.every * (at < now + timing.every / 2), partial(self._on_tick, check)
        )
        if check.run is None:
            self._start(check)
            return
        check.is_due = True
        if check.deadline is None and now > check.began + timing.timeout + 2 * CHECK_GRACE:
            self._record(check, f"the last run cannot be killed (pid {check.run.pid})", check.run.progress())

    def _start(self, check: _Check) -> None:
        status, handler = check.status, check.spec.handler
        tick = Tick(status.service, to_text(self._child.config.advertise_address), status.port)
        invocation = Invocation(next(self._numbers), handler, "", "", [Cause(f"check:{status.service}", tick=tick)], 0)
        check.began, check.is_due = self._loop.clock(), False
        try:
            check.run = self._runner.start(invocation, partial(self._on_end, check))
        except (ShortageError, StartError) as error:
            self._record(check, str(error), Result())
        else:
            check.deadline = self._loop.call_later(
                check.spec.timing.timeout, partial(self._on_timeout, check, check.run)
            )

    def _takes_result(self, check: _Check) -> bool:
        """Return True only once for each run."""
        deadline, check.deadline = check.deadline, None
        if deadline is not None:
            deadline.cancel()
        return deadline is not None

    def _on_timeout(self, check: _Check, run: Run) -> None:
        check.deadline = None
        self._record(check, f"timed out after {check.spec.timing.timeout:g} s", run.progress())

    def _on_end(self, check: _Check, result: Result) -> None:
        check.run = None
        if self._takes_result(check):
            timeout = f"timed out after {check.spec.timing.timeout:g} s{result.error and f': {result.error}'}"
            self._record(check, timeout if result.timed_out else result.reason, result)
        if check.is_due:
            self._start(check)

    # --- results ------------------------------------------------------------------------------------------------------

    def _record(self, check: _Check, error: str, result: Result) -> None:
        health, now, metrics = check.health, self._loop.clock(), self._child.metrics
        before = health.is_passing if health.has_result else None
        health.record(check.began, now, is_success=not error)
        status = check.status = structs.replace(
            check.status,
            is_passing=health.is_passing,
            successes=health.successes,
            failures=health.failures,
            held_for=health.held_for(now),
            at=time.time(),
            seconds=result.seconds,
            error=error,
            output=result.tail.decode(errors="replace"),
        )
        metrics.counters["serfmp.checks.failed" if error else "serfmp.checks.passed"] += 1
        metrics.sample("serfmp.checks.duration_ms", result.seconds * 1000)
        if health.is_passing != before:
            metrics.counters["serfmp.checks.changes"] += 1
            metrics.counters["serfmp.checks.held"] += bool(status.held_for)
            self._log_change(status)
            self._child.reporter.publish("check.changed", structs.asdict(status))
            self._report_soon()
        for callback in self.on_result:
            callback()

    def _log_change(self, status: CheckStatus) -> None:
        if status.is_passing:
            self._child.log("INFO", "agent", f"Service '{status.service}' is passing")
            return
        text = f"Service '{status.service}' is failing: {status.error}"
        if last_line := status.output.strip().rpartition("\n")[2]:
            text += f" (output: {last_line})"
        if status.held_for:
            text += f"; it is held down for {status.held_for:.0f} s, because it fails repeatedly"
        self._child.log("WARN", "agent", text)

    def _report_soon(self) -> None:
        """Report all states in one request at the end of the iteration."""
        if self._checks and not self._needs_report:
            self._needs_report = True
            self._loop.call_before_wait(self._report)

    def _report(self) -> None:
        # One request at a time: otherwise they would pile up while the detector is restarted.
        if self._is_asking or not self._needs_report:
            return
        self._is_asking, self._needs_report = True, False
        known = {name: check.health.is_passing for name, check in self._checks.items() if check.health.has_result}
        passing, failing = (tuple(name for name in known if known[name] is state) for state in (True, False))
        self._detector.ask(HealthRequest(passing, failing, LEASE), self._on_answer)

    def _on_answer(self, _value: None, _error: str) -> None:
        # An error means that the node is leaving. Otherwise the next renewal repeats the report.
        self._is_asking = False
        self._report()

    def _before_metrics(self) -> None:
        passing = sum(check.health.is_passing for check in self._checks.values())
        self._child.metrics.gauge("serfmp.checks.passing", passing)
        self._child.metrics.gauge("serfmp.checks.failing", len(self._checks) - passing)
        self._child.reporter.publish("check.table", {"checks": [structs.asdict(row) for row in self.rows()]})
