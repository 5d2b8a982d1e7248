"""Tracks targets that cannot start when their turn comes, and targets that are busy with another rollout.

A target that is busy with another rollout is *deferred*: it moves to the end of the queue, so that it holds up no
other target. A rollback also defers a target that is silent or rejects the plan. A deferred target is polled, even
through a reboot, and returns to the queue when it is free.

Drained targets are polled too, because another rollout may be restarting them. If the target reports such a *conflict*,
its outage does not count against this rollout.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator

from serfmp.rollout.cluster import ClusterView
from serfmp.rollout.driver.slot import POLL_AGAIN
from serfmp.rollout.driver.target import Phase
from serfmp.rollout.driver.target_health import SETTLE
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import DRIVER_TIMEOUT, Reply, ShowRun, claims, pack_plan
from serfmp.rollout.steps import SILENT, RolloutQuery, ask, fits_query, in_batches


class Deferrals:
    """Polls the targets that are postponed or busy with another rollout, and passes their replies to `on_reply`."""

    def __init__(self, progress: RolloutProgress, on_reply: Callable[[str, Reply], None]) -> None:
        self._progress = progress
        self._on_reply = on_reply
        self._free_at: dict[str, float] = {}
        """When each postponed target may rejoin the deploy queue.

        After a conflict, the target waits until gossip shows which host the other rollout drains next.
        """
        self._had_conflict: set[str] = set()
        self._polled_at = -math.inf
        self._polls: Iterator[RolloutQuery] = iter(())
        self.deferred_at: dict[str, float] = {}
        """When each target was first deferred."""
        self.settled_at = -math.inf
        """Time until which member tags may still show a temporary outage caused by another rollout."""

    def on_reply(self, node: str, reply: Reply, now: float) -> None:
        """Check a postponed target's reply to see if the target is ready to start.

        The caller must pass the reply to `RolloutProgress.absorb` first.
        """
        if reply.has_conflict:
            self._had_conflict.add(node)
        target = self._progress.targets.get(node)
        if target is None or target.phase is not Phase.DEFERRED:
            return
        if reason := reply.error or target.conflict:
            if target.is_claimed or reply.has_plan or target.reason == SILENT:  # otherwise the refusal is explained
                target.defer(reason)
            self._free_at.pop(node, None)
        elif reply.has_plan:
            # The other rollout now drains its next target. The tags must show that before this one is drained too.
            self._free_at.setdefault(node, now + SETTLE if node in self._had_conflict else now)
        target.is_claimed |= reply.has_plan

    def release(self, view: ClusterView, now: float) -> list[str]:
        """Reschedule the postponed targets that no longer need to wait, and return their names."""
        progress, deferred, released = self._progress, self._progress.find(Phase.DEFERRED), []
        if deferred or progress.conflicts:
            self.settled_at = now + SETTLE
        absent = view.find_absent(deferred)
        for name in deferred:
            target = progress.targets[name]
            # A target with a conflict may be in a planned reboot. Any other was silent because it had gone down.
            if name in absent and not (target.conflict or name in self._free_at or progress.plan.is_named(name)):
                target.mark_absent(absent[name])
                continue
            self.deferred_at.setdefault(name, now)
            # A delayed request or another driver may have started it.
            if now >= self._free_at.get(name, math.inf) or target.is_started:
                self._free_at.pop(name, None)
                target.return_from(Phase.DEFERRED)
                released.append(name)
        return released

    @property
    def has_free(self) -> bool:
        """Whether any postponed target has become ready to deploy."""
        return bool(self._free_at)

    def next_query(self, view: ClusterView, busy: Collection[str], now: float) -> RolloutQuery | None:
        """Return the next status query that is due, if any. Skip the `busy` targets, which `RolloutWindow` polls."""
        query = next(self._polls, None)
        if query is None and now >= self._polled_at + POLL_AGAIN:
            self._polled_at, self._polls = now, self._make_polls(view, busy)
            query = next(self._polls, None)
        return query

    def _make_polls(self, view: ClusterView, busy: Collection[str]) -> Iterator[RolloutQuery]:
        progress, rollout = self._progress, self._progress.plan.task.id
        deferred = progress.find(Phase.DEFERRED)
        unclaimed = sorted(name for name in deferred if not progress.targets[name].is_claimed)
        watched = {*deferred, *progress.conflicts, *view.find_drained(progress.counted)}
        show = ShowRun(rollout, driver_timeout=DRIVER_TIMEOUT)
        for batch in in_batches(show, sorted(watched.difference(busy, unclaimed))):
            yield ask(show, batch, self._on_reply)

        def on_claim(node: str, reply: Reply) -> None:
            if node in unclaimed and not reply.is_pending:
                self._on_reply(node, reply)

        for part in claims(rollout, pack_plan(progress.plan)) if unclaimed else ():
            yield ask(part, unclaimed if fits_query(part, unclaimed) else (), on_claim)
