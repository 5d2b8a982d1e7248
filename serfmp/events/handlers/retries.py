"""Schedules retries of failed handler runs, which keep their queue position while waiting.

Template handlers are retried indefinitely, unless a newer run or a configuration change supersedes the retry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from serfmp.backoff import doubled
from serfmp.config.template import RETRY_LIMIT
from serfmp.model.run_policy import BACKOFF_LIMIT

if TYPE_CHECKING:
    from collections.abc import Collection

    from serfmp.events.handlers.invocation import Invocation
    from serfmp.events.handlers.lanes import Lanes
    from serfmp.events.handlers.ledger import Ledger
    from serfmp.process.loop import Loop, Timer


class Retries:
    """Tracks a worker's pending retries."""

    def __init__(self, loop: Loop, ledger: Ledger, lanes: Lanes) -> None:
        self._loop = loop
        self._ledger = ledger
        self._lanes = lanes
        self._timers: dict[int, Timer] = {}
        """The timer of each pending retry, by invocation ID."""

    def schedule(self, invocation: Invocation) -> float | None:
        """Plan the next attempt of a failed invocation. Return the seconds until then, or None if there is none."""
        policy = invocation.spec.queue
        if invocation.attempt >= policy.retries or self._is_outdated(invocation):
            return None
        longest = RETRY_LIMIT if invocation.spec.template else BACKOFF_LIMIT
        pause = doubled(policy.backoff, longest, times=invocation.attempt)
        at = self._loop.clock() + pause
        if 0.0 < invocation.cause.deadline < at:
            return None
        self._ledger.retry(invocation, at)
        self._lanes.hold_for_retry(invocation)
        self._requeue_at(at, invocation)
        return pause

    def adopt(self, invocation: Invocation) -> None:
        """Reschedule a retry that was pending when the worker restarted."""
        self._lanes.adopt(invocation)
        self._requeue_at(invocation.retry_at, invocation)

    @property
    def waiting(self) -> Collection[int]:
        """The IDs of the invocations that are waiting for a retry."""
        return self._timers.keys()

    def hasten(self, invocation: Invocation) -> None:
        """Requeue an invocation immediately if it is waiting for a retry."""
        if timer := self._timers.pop(invocation.number, None):
            timer.cancel()
            self._lanes.requeue(invocation)

    def drop_outdated(self) -> None:
        """Drop the retries of template handlers that were removed or changed, or that have a newer run queued."""
        for invocation in [self._ledger.invocations[number] for number in self._timers]:
            if self._is_outdated(invocation):
                self._timers.pop(invocation.number).cancel()
                self._ledger.finish([invocation])
                self._lanes.finish(invocation)

    def _requeue_at(self, at: float, invocation: Invocation) -> None:
        def requeue() -> None:
            del self._timers[invocation.number]
            self._lanes.requeue(invocation)

        self._timers[invocation.number] = self._loop.call_at(at, requeue)

    def _is_outdated(self, invocation: Invocation) -> bool:
        spec = invocation.spec
        if not spec.template:
            return False
        following = self._lanes.last_queued(invocation)
        return spec not in self._ledger.handlers or (following is not None and following.spec == spec)
