"""Keeps the nodes aware that a command is driving their rollout, so that nobody calls it `stopped`.

Polling the busy targets is not enough, because they may all be restarting. So the command also polls a few *witnesses*:
targets that respond, and are unlikely to go down next.
"""

from __future__ import annotations

import heapq
import math
from typing import Final

from serfmp.rollout.driver.target import Phase
from serfmp.rollout.driver.tracker import DriverContext, RolloutProgress
from serfmp.rollout.messages import ACTIVE, DRIVER_TIMEOUT, Reply, ShowRun
from serfmp.rollout.steps import REPEAT, Procedure, RolloutQuery, Step, Wait, ask

WITNESSES: Final = 2

PLANNED_SILENCE: Final = 45.0
"""Replaces `DRIVER_TIMEOUT` before the command restarts its own agent, or waits for a write of the desired release."""


def with_heartbeat(procedure: Procedure[None], progress: RolloutProgress, context: DriverContext) -> Procedure[None]:
    """Run `procedure`, and poll witnesses during each of its steps while `progress.is_driving` is set."""
    heartbeat = _Heartbeat(progress, context)
    for step in procedure:
        heartbeat.step = step
        yield heartbeat


class _Heartbeat:
    """Adds polls of the witnesses to the queries of `step`."""

    def __init__(self, progress: RolloutProgress, context: DriverContext) -> None:
        self.step: Step = Wait(0.0)
        self._progress = progress
        self._context = context
        self._sent_at = -math.inf
        self._timeout = DRIVER_TIMEOUT
        self._is_confirmed = True
        self._unanswered: dict[str, float] = {}
        """When each witness that has not confirmed its last poll was asked."""

    def advance(self, now: float) -> bool:
        return self.step.advance(now)

    def next_query(self, now: float) -> RolloutQuery | None:
        progress, task = self._progress, self._progress.plan.task
        timeout = PLANNED_SILENCE if task.restart and self._is_busy(self._context.node) else DRIVER_TIMEOUT
        is_due = progress.is_driving and (now >= self._sent_at + REPEAT or timeout != self._timeout)
        if not is_due or not (witnesses := heapq.nsmallest(WITNESSES, reversed(progress.counted), key=self._rank)):
            return self.step.next_query(now)
        # An agent that has just restarted drops direct queries.
        is_direct = self._is_confirmed and not task.reboot
        self._sent_at, self._timeout, self._is_confirmed = now, timeout, False
        self._unanswered |= dict.fromkeys(witnesses, now)
        return ask(ShowRun(task.id, driver_timeout=timeout), witnesses, self._on_reply, is_direct=is_direct)

    def _is_busy(self, node: str) -> bool:
        target = self._progress.targets.get(node)
        return target is not None and (target.phase is Phase.STARTING or target.status.state in ACTIVE)

    def _rank(self, node: str) -> tuple[bool, float, bool]:
        return self._is_busy(node), self._unanswered.get(node, -math.inf), not self._progress.targets[node].is_started

    def _on_reply(self, node: str, reply: Reply) -> None:
        if reply.is_driven:
            self._is_confirmed = True
            self._unanswered.pop(node, None)
