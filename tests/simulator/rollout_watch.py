"""Checks that a simulated rollout command's queries obey the rules listed in `tests.simulator.rollouts`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from serfmp.model.services.instances import ServiceState
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import FAILURES, FINISHED, VERDICT_OK, EndRun, StartRun, decode_request
from serfmp.rollout.steps import RolloutQuery
from tests.simulator.rollout_hosts import SimulatedCommand, SimulatedOrchestrationAgent, TrueRun

NOTICE_TIME: Final = 8.0
"""Seconds within which a rollout must notice that an already deployed node has failed.

This allows for gossip and response delays.
"""

CLOCK_ERROR: Final = 0.97
"""Minimum ratio of true to measured duration, which allows for clocks that run fast."""


class DriverWatch:
    """Checks the queries of one simulated rollout command. `require(condition, text)` raises on a violation."""

    def __init__(
        self,
        command: SimulatedCommand,
        progress: RolloutProgress,
        require: Callable[[bool, str], None],
        *,
        is_first: bool,
    ) -> None:
        self._command = command
        self._world = command.world
        self._progress = progress
        self._plan = progress.plan
        self._require = require
        self._is_first = is_first
        self._asked: set[str] = set()
        self._has_verdict = False
        command.on_query = self._on_query

    def _on_query(self, query: RolloutQuery) -> None:
        request = decode_request(query.payload)
        if isinstance(request, StartRun):
            failed = [name for name in self._progress.counted if self._progress.status(name).state in FAILURES]
            self._require(len(failed) <= self._plan.max_failures, f"budget: a start is sent after {failed}")
            self._require(not self._command.is_interrupted, "budget: a start is sent after Ctrl-C")
        if isinstance(request, StartRun):
            for node in sorted(set(query.nodes) - self._asked):
                self._asked.add(node)
                run = self._truth(node)
                if not (run.is_busy or run.handler_runs or self._progress.targets[node].stored.version):
                    self._on_start(node)
            left = [node for node in query.nodes if self._command.view().has_left(node)]
            self._require(not left or self._plan.task.reboot, f"left: the driver waits for {left}")
        elif isinstance(request, EndRun) and request.verdict == VERDICT_OK and not self._has_verdict:
            self._has_verdict = True
            fallen = [] if self._progress.ended else self._find_fallen()
            self._require(not fallen, f"healthy: the verdict is ok, but {fallen} have failed since their gate")

    def _on_start(self, node: str) -> None:
        plan, task, order = self._plan, self._plan.task, self._progress.in_order(self._progress.counted)
        canaries = [name for name in order if self._may_be_canary(name)][: plan.canary]
        fallen = self._find_fallen()
        is_bearable = len(fallen) <= plan.max_failures and set(fallen).isdisjoint(canaries)
        self._require(is_bearable, f"healthy: {node} is started after {fallen} have failed since their gate")
        is_later = len(canaries) == plan.canary > 0 and node in order[order.index(canaries[-1]) + 1 :]
        if self._is_first and is_later:
            self._require(not task.pause, f"soak: {node} is started without the pause")
            passed = [self._truth(name).passed_at for name in canaries]
            soaked = self._world.scheduler.now - max(passed, default=0.0)
            is_soaked = not task.soak or soaked >= task.soak * CLOCK_ERROR
            self._require(is_soaked, f"soak: {node} is started after {soaked:.1f} s")
        instances = self._command.view().instances.get("web", {})
        if (task.drain or task.service) and not plan.force and instances.get(node) is ServiceState.PASSING:
            others = {name: state for name, state in instances.items() if name != node}
            serving = [name for name in others if others[name] is ServiceState.PASSING and not self._is_ours(name)]
            self._require(bool(serving) or not others, f"serving: {node} is started with the last passing instance")

    def _may_be_canary(self, name: str) -> bool:
        """Return whether a target may count as a canary.

        A target is ruled out if it gets no traffic, or if it was out of service both before and after its deploy.
        """
        status = self._progress.status(name)
        stays_sick = status.state in FINISHED and "web" not in status.verified
        return not self._progress.targets[name].is_unused and not (
            stays_sick and name in self._world.idle[self._plan.task.id]
        )

    def _is_ours(self, node: str) -> bool:
        """Return whether this rollout command is still deploying to `node`."""
        return node in self._asked and self._truth(node).is_busy and not self._progress.targets[node].judged

    def _find_fallen(self) -> list[str]:
        """Return the successfully deployed targets whose service crashed more than `NOTICE_TIME` seconds ago."""
        before = self._world.scheduler.now - NOTICE_TIME
        return [
            name
            for name in (self._progress.counted if self._plan.task.gate else ())
            if not self._world.nodes[name].has_left
            and self._truth(name).passed_at < self._truth(name).falls_at < before
            and isinstance(node := self._world.nodes[name], SimulatedOrchestrationAgent)
            and "web" in node.failing()
        ]

    def _truth(self, node: str) -> TrueRun:
        return self._world.truth(self._plan.task.id, node)
