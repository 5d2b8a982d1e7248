"""Deploys to targets that lack the `orchestration` setting, such as Serf agents.

Such a target stores nothing, and runs its handler for every query. To prevent repeats, a rollout command first reserves
the target on another node, the *keeper*. Only the command that wins the reservation sends the query, once. That command
then watches the timeout and the target's health, and saves each status on the keeper.

Without a keeper, only the command knows the target's status.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from serfmp.rollout.driver.slot import DUE, POLL_AGAIN, Slot
from serfmp.rollout.driver.target_health import TargetHealth
from serfmp.rollout.driver.tracker import DriverContext, RolloutProgress
from serfmp.rollout.messages import QUERY_TIME, Mark, MarkRun, NodeStatus, Reply, RunState, describe_end
from serfmp.rollout.steps import RolloutQuery, ask


class UntaggedTargets:
    """Deploys to targets that lack rollout support, such as Serf agents, by sending them plain queries.

    Another node, the keeper, stores these targets' statuses. The keeper's responses are passed to `on_reply`.
    """

    def __init__(
        self,
        progress: RolloutProgress,
        context: DriverContext,
        health: TargetHealth,
        on_reply: Callable[[str, Reply], None],
    ) -> None:
        self._progress = progress
        self._context = context
        self._health = health
        self._on_reply = on_reply
        self._task = progress.plan.task
        self._keeper = progress.plan.keeper

    def next_query(self, slot: Slot, now: float, *, is_halted: bool) -> RolloutQuery | None:
        """Return the next query to send for the slot's target, or None if there is nothing to send now.

        The query goes either to the target, to run its handler, or to the keeper (the node that stores the target's
        status), to reserve the target, release it or update its status.
        """
        target = self._progress.targets[slot.target]
        if observed := target.observed:
            is_stored = observed.state is target.stored.state
            return None if is_stored else self._mark(slot, observed, now)
        if is_halted:
            # A mark may have won without its response having arrived. `waiting` gives the target back.
            return self._mark(slot, NodeStatus(RunState.WAITING), now)
        if self._health.view.find_absent([slot.target]):
            return None
        target.ask_to_start()
        # An old win is not used: this process may have been stopped for longer than the keeper waits.
        if not self._keeper or now < slot.won_at + QUERY_TIME:
            return self._send_plain(slot, now)
        return self._mark(slot, NodeStatus(RunState.RUNNING, started=self._context.wall_time()), now)

    def observe(self, slot: Slot, now: float, *, is_halted: bool) -> None:
        """Update a deploying target's status from its health and the elapsed time."""
        target = self._progress.targets[slot.target]
        if (status := target.observed) is None:
            # With a keeper, the slot stays open until the keeper has taken the target back.
            if is_halted and not self._keeper:
                slot.is_idle = True
            return
        if status.state is RunState.RUNNING and now >= slot.started_at + self._task.timeout:
            # Not `failed`, because Serf's silence has all these meanings.
            self._set(slot, RunState.UNKNOWN, "no response: the handler failed, printed nothing, or is still running")
        elif status.state is RunState.CHECKING:
            self._judge_gate(slot, status, now)
        if not self._keeper:
            target.stored = target.observed or status

    def _judge_gate(self, slot: Slot, status: NodeStatus, now: float) -> None:
        """Decide whether a target is healthy after its deploy.

        Use gossip, because the target cannot report its checks.
        """
        if slot.gate_at is None:
            slot.gate_at = now
        trouble = self._health.find_trouble(slot.target) if self._task.gate else ""
        if not trouble:
            self._set(slot, RunState.OK, status.detail)
        elif now >= slot.gate_at + self._task.gate:
            self._set(slot, RunState.UNHEALTHY, describe_end(trouble))

    def _mark(self, slot: Slot, status: NodeStatus, now: float) -> RolloutQuery | None:
        if not self._keeper or now < slot.asked_at + POLL_AGAIN:
            return None
        slot.asked_at = now

        def on_reply(node: str, reply: Reply) -> None:
            if node != self._keeper:
                return
            self._on_reply(node, reply)
            if status.state is RunState.WAITING:
                slot.is_idle = True
            if self._has_won(reply):
                # `now` is when the mark was sent. The keeper cannot have begun to wait earlier.
                slot.won_at = max(slot.won_at, now)

        return ask(MarkRun(self._task.id, Mark(slot.position, self._context.token, status)), [self._keeper], on_reply)

    def _has_won(self, reply: Reply) -> bool:
        return any(mark.token == self._context.token and mark.status.state is RunState.RUNNING for mark in reply.marks)

    def _send_plain(self, slot: Slot, now: float) -> RolloutQuery:
        slot.started_at = slot.since = now
        # With this status `next_query` never comes here again, also if the query is lost.
        self._progress.targets[slot.target].observed = NodeStatus(RunState.RUNNING, started=self._context.wall_time())
        on_answer = partial(self._on_plain_answer, slot)
        return RolloutQuery(self._task.name, self._task.payload, (slot.target,), self._task.timeout, on_answer)

    def _on_plain_answer(self, slot: Slot, node: str, payload: bytes, is_failure: bool) -> None:
        # Only the first answer before the timeout counts.
        observed = self._progress.targets[slot.target].observed
        if node != slot.target or observed is None or observed.state is not RunState.RUNNING:
            return
        if is_failure:
            reason, _, errors = payload.partition(b"\n")
            self._set(slot, RunState.FAILED, describe_end(reason.decode(errors="replace"), errors))
        else:
            self._set(slot, RunState.CHECKING, describe_end("", payload))

    def _set(self, slot: Slot, state: RunState, detail: str) -> None:
        target = self._progress.targets[slot.target]
        old = target.observed or target.stored
        seconds = max(0.0, self._context.wall_time() - old.started)  # the wall clock may have been set back
        target.observed = replace(old, state=state, seconds=seconds, detail=detail)
        slot.asked_at = DUE  # other drivers wait for this mark
