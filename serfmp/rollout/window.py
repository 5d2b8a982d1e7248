"""The step that runs the targets of a rollout: order, window, canaries and the failure budget.

A target gets a *slot* only after all earlier ones of the plan have had one, and only while fewer than `parallel` slots
are open. A slot closes when its target has finished. Since order and number are fixed in the plan, and a finished node
stays finished, any number of drivers together keep to the window. They need not know of each other.

A tagged target is asked to start again and again, which is also the poll. `serfmp.rollout.untagged` runs the others.

The driver's view of the cluster (`serfmp.rollout.lookout`) can delay a start, but never changes the order. A target
that has left, or that has failed before its turn, counts as a failure and gets no slot.

After a *halt* no slot opens, and the step ends when the open ones have closed. Their polls cannot start a run then.
If a problem is the cause, they also withdraw the drains that still wait.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from serfmp.rollout.cluster import DriverHost
from serfmp.rollout.lookout import LEFT, SETTLE, Lookout
from serfmp.rollout.messages import (
    ACTIVE,
    FAILURES,
    FINISHED,
    LEASE,
    MARK_GRACE,
    QUERY_TIME,
    Reply,
    RunRequest,
    RunState,
    ShowRun,
    StartRun,
)
from serfmp.rollout.progress import RolloutOutcome, RolloutProgress
from serfmp.rollout.slot import DUE, POLL, POLL_AGAIN, SILENCE, Slot
from serfmp.rollout.steps import GATHER_TIME, RolloutQuery, ask, in_batches
from serfmp.rollout.untagged import UntaggedTargets
from serfmp.text.plurals import counted

DOUBT_TIME: Final = 60.0
"""Seconds for which a driver waits for its agent to know the cluster."""


class RolloutWindow:
    """Runs the targets that have not finished. All participants have the plan, and `progress` has their replies."""

    def __init__(self, progress: RolloutProgress, host: DriverHost) -> None:
        self._progress = progress
        self._host = host
        self._plan = plan = progress.plan
        self._task = plan.task
        self._counted = [(at, name) for at, name in enumerate(plan.targets) if name not in progress.skip]
        """Position and name of the targets that count for the window and for the failure budget."""
        self._queue = deque((at, name) for at, name in self._counted if self._stored(name) is RunState.WAITING)
        self._slots: dict[str, Slot] = {}
        self._is_new = True
        self._polled_at = -math.inf
        self._responded: set[str] = set()
        """The targets that have responded since the last `advance`."""
        self._lookout = Lookout(progress)
        self._untagged = UntaggedTargets(progress, host, self._lookout, self._on_reply)
        self._looked_at = -math.inf
        self._blocked_at: float | None = None
        """Since when nothing runs, and the next target cannot start."""
        self._soak_ends: float | None = None
        self._unheard: list[str] = []
        """The tagged canaries that have not responded to a request from the end of the soak or later."""
        self._heard_by = math.inf
        """When the canaries that are still unheard count as failed."""
        self._canaries_end = end = progress.find_canaries_end()
        # An earlier driver may have soaked the canaries. Their states do not show that, but two other things do: a
        # later target has started, or the nodes have stored the pause that follows the soak.
        is_past = any(at >= end and self._stored(name) is not RunState.WAITING for at, name in self._counted)
        has_open_canaries = any(self._stored(name) not in FINISHED for name in self._canaries())
        has_paused = progress.pause is not None and progress.pause.position >= end and not has_open_canaries
        self.is_soaked = not self._task.soak or is_past or has_paused
        # Nodes of level 0 store no pause, so with only those, each resume would come to it again.
        is_pause_ahead = not self.is_soaked and any(progress.levels.values())
        # A driver that finds the canaries finished and soaked is the resume after the pause, and must pass it.
        self._is_before_pause = self._task.pause and (has_open_canaries or is_pause_ahead)
        self.is_halted = False
        self._has_problem = False
        """Whether a problem has halted it, and not only a pause, an interrupt or the end of the rollout."""
        self.is_blocked = False
        """Whether it has halted because a start would take a service down, or the agent does not know the cluster."""

    def advance(self, now: float) -> bool:
        """See `Step`."""
        self._lookout.look(self._host.view(), now)
        # Results move the end: a canary that has proved nothing is replaced by the next target.
        self._canaries_end = self._progress.find_canaries_end()
        # Targets that an earlier driver has started are still busy, and take their places in the window.
        if self._is_new:
            self._is_new = False
            for position, target in self._counted:
                if self._stored(target) in ACTIVE:
                    self._open(position, target, now)
        self._close_slots(now)
        # A leave counts at once and not at its turn, so that an exhausted budget starts no further target.
        for position, target in list(self._queue):
            if self._lookout.view.has_left(target):
                self._queue.remove((position, target))
                self._progress.judge(target, RunState.UNKNOWN, LEFT)
        self._judge_failures()
        self._judge_drains()
        if self._progress.ended:
            self._halt("")
        elif self._host.is_interrupted and not self.is_halted:
            self._progress.outcome = RolloutOutcome.INTERRUPTED
            self._halt("")
        self._open_slots(now)
        if self._slots:
            return False
        if self.is_halted:
            return True
        if self._queue or self._lookout.unsure:
            return False
        # If all targets are canaries, no later start has waited for the soak.
        return not self._is_soaking(now)

    def next_query(self, now: float) -> RolloutQuery | None:
        """See `Step`."""
        for slot in self._slots.values():
            if slot.target in self._progress.untagged:
                query = self._untagged.next_query(slot, now, is_halted=self.is_halted)
                if query is not None:
                    return query
        return self._query_tagged(now) or self._query_finished(now)

    # --- slots --------------------------------------------------------------------------------------------------------

    def _stored(self, target: str) -> RunState:
        return self._progress.stored[target].state

    def _canaries(self) -> list[str]:
        return [name for name in self._plan.targets[: self._canaries_end] if name not in self._progress.skip]

    def _close_slots(self, now: float) -> None:
        for slot in list(self._slots.values()):
            if slot.target in self._responded:
                slot.responded_at = now
            if slot.target in self._progress.untagged:
                self._untagged.observe(slot, now, is_halted=self.is_halted)
            if self._is_closed(slot, now):
                del self._slots[slot.target]
                self._progress.starting.discard(slot.target)
        self._responded.clear()

    def _open_slots(self, now: float) -> None:
        # Only the first of the queue is considered. Passing it would break the order on which other drivers rely.
        while self._queue and not self.is_halted and self._may_open(*self._queue[0], now):
            position, target = self._queue.popleft()
            # A failed member is judged only now, because it could have come back before its turn.
            if self._lookout.view.find_absent([target]):
                self._progress.judge(target, RunState.UNKNOWN, "it was a failed member at its turn")
                self._judge_failures()
            else:
                self._lookout.on_start(target)
                self._open(position, target, now)

    def _may_open(self, position: int, target: str, now: float) -> bool:
        lookout = self._lookout
        # A finished target that looks unhealthy may turn out to be the failure that stops the rollout.
        if not self._has_room(position) or lookout.unsure:
            return False
        if position >= self._canaries_end:
            if self._is_soaking(now):
                return False
            if self._is_before_pause:
                self._progress.mark_pause(self._canaries_end)
                self._halt("")
                return False
        if lookout.view.doubt:
            return self._wait_for(f"no node starts while {lookout.view.doubt}", DOUBT_TIME, now)
        if outage := lookout.find_outage(target, self._slots):
            # The tags may not show yet that the last target is back in service.
            return self._wait_for(outage, SETTLE, now)
        self._blocked_at = None
        # One target may always run: the rollout may be what repairs the others.
        if not self._slots:
            return True
        # Targets whose service is down take capacity away just as busy ones do, so they narrow the window.
        down = lookout.count_down(target, self._slots)
        return down is None or len(self._slots) + down < self._plan.parallel

    def _wait_for(self, obstacle: str, seconds: float, now: float) -> bool:
        """Halt if an obstacle outlasts all open slots by this time. Return False."""
        # The time runs only while no target is busy, because a target that finishes may remove the obstacle.
        if self._slots or self._blocked_at is None:
            self._blocked_at = now
        elif now >= self._blocked_at + seconds:
            self.is_blocked = True
            self._halt(obstacle)
        return False

    def _is_soaking(self, now: float) -> bool:
        """Return whether the canaries, which have finished, must stay healthy for longer."""
        if self.is_soaked:
            return False
        if self._soak_ends is None:
            self._soak_ends = now + self._task.soak
            # Gossip reports a dead host later than a short soak ends. So each canary that can must respond afterwards.
            self._unheard = [name for name in self._canaries() if name not in self._progress.untagged]
        doubt = self._lookout.view.doubt
        if doubt or now < self._soak_ends:
            # Silence counts only after the soak, and not while it may be the fault of the driver's own agent.
            self._heard_by = max(now, self._soak_ends) + GATHER_TIME
        elif not self._unheard:
            self.is_soaked = True
        elif now >= self._heard_by:
            for name in self._unheard:
                self._progress.judge(name, RunState.UNKNOWN, "it does not respond at the end of the soak")
            self._judge_failures()
        if doubt and now >= self._soak_ends + DOUBT_TIME:
            self._halt(f"the canaries cannot be judged while {doubt}")
        return not self.is_soaked

    def _has_room(self, position: int) -> bool:
        canary = self._canaries_end
        waits_for_canary = position >= canary and any(slot.position < canary for slot in self._slots.values())
        return len(self._slots) < self._plan.parallel and not waits_for_canary

    def _open(self, position: int, target: str, now: float) -> None:
        self._slots[target] = Slot(target, position, self._stored(target), since=now, responded_at=now)
        self._progress.starting.add(target)

    def _is_closed(self, slot: Slot, now: float) -> bool:
        state, task = self._stored(slot.target), self._task
        if state is not slot.state:
            slot.state, slot.since = state, now
        if slot.target in self._progress.observed:
            # This driver has started an untagged target. Other drivers learn of its end only from the keeper, so the
            # slot stays open until the keeper has stored it.
            if self._progress.observed[slot.target].state is state and state in FINISHED:
                return True
        elif state in FINISHED or (state is RunState.WAITING and slot.is_idle):
            return True
        # A node may leave the cluster for its reboot, and return.
        if self._lookout.view.has_left(slot.target) and not task.reboot:
            self._progress.judge(slot.target, RunState.UNKNOWN, LEFT)
            return True
        if task.restart and self._lookout.view.find_absent([slot.target]):
            self._progress.warn(
                f"the agent of {slot.target} has gone down, and the rollout waits for it until -timeout; "
                "if it does not return, read its log on that host"
            )
        # A change of the state is seen up to one query later.
        patience = task.timeout + QUERY_TIME
        if state is RunState.DRAINING:
            patience += task.drain
        elif state is RunState.CHECKING:
            patience += task.gate
        if slot.target in self._progress.untagged:
            # Longer than the keeper, which waits `MARK_GRACE` for a dead driver and then stores `unknown`.
            patience += 2 * MARK_GRACE
        if now < slot.since + patience:
            return False
        # The target may still be busy, so no other one may take its place.
        recorder = self._progress.recorder(slot.target)
        who = slot.target if recorder == slot.target else f"{recorder}, the keeper of {slot.target},"
        self._halt(f"{who} has not reported an end within the timeout of {task.timeout:g}s")
        return True

    def _judge_failures(self) -> None:
        # Not `is_halted`: a failure after an interrupt is still reported, and withdraws the drains.
        if self._has_problem:
            return
        failed = [(at, name) for at, name in self._counted if self._progress.status(name).state in FAILURES]
        canaries = [name for at, name in failed if at < self._canaries_end]
        if canaries:  # the budget does not cover them
            self._halt(f"the canary {canaries[0]} has failed")
        elif len(failed) > self._plan.max_failures:
            nodes = counted(len(failed), "node has", "nodes have")
            self._halt(f"{nodes} failed, and -max-failures is {self._plan.max_failures}")

    def _judge_drains(self) -> None:
        """Halt if a target has become the last passing instance during its drain."""
        if self._has_problem or self._lookout.view.doubt:
            return
        for target in self._slots:
            if self._stored(target) is RunState.DRAINING and (outage := self._lookout.find_outage(target, self._slots)):
                self._halt(outage)

    def _halt(self, problem: str) -> None:
        """Open no further slot. `problem` is empty if nothing went wrong."""
        self.is_halted = True
        if problem:
            self._has_problem = True
            if problem not in self._progress.problems:
                self._progress.problems.append(problem)

    def _on_reply(self, node: str, reply: Reply) -> None:
        self._responded.add(node)
        self._progress.absorb(node, reply)
        self._lookout.on_reply(node, reply)
        if reply.error:
            self._halt(f"{node} {reply.error}")
        elif reply.is_ended:
            self._halt("")

    # --- tagged targets -----------------------------------------------------------------------------------------------

    def _query_tagged(self, now: float) -> RolloutQuery | None:
        slots = [slot for slot in self._slots.values() if slot.target not in self._progress.untagged]
        if now >= self._polled_at + POLL:
            # A node delays its response to `start` until the run ends or `HOLD` passes, but answers `show` at once.
            interval = POLL if self.is_halted else POLL_AGAIN
            # All that are due are marked first, because their names may need several queries.
            for slot in slots:
                if now >= slot.asked_at + interval:
                    slot.asked_at = DUE
                    self._polled_at = now
        request = self._poll_request()
        due = [slot.target for slot in slots if slot.asked_at == DUE]
        names = next(in_batches(request, due), None)
        if names is None:
            return None
        for name in names:
            self._slots[name].asked_at = now
            if isinstance(request, StartRun):
                self._slots[name].started_at = now

        def on_reply(node: str, reply: Reply) -> None:
            if node in names:
                self._on_reply(node, reply)
                slot = self._slots.get(node)
                # `now` is when this query was sent. If the last `start` had expired by then, none can arrive after this
                # response, and a target that is waiting stays so.
                if slot is not None and (reply.is_ended or now >= slot.started_at + QUERY_TIME):
                    slot.is_idle = True

        return ask(request, names, on_reply, is_direct=self._may_ask_directly(names, now))

    def _may_ask_directly(self, targets: list[str], now: float) -> bool:
        """Return whether a poll can do without gossip, in which every member would pass on the start of each target."""
        # A lost withdrawal would let a handler run. And an agent that has just restarted drops direct queries.
        if self.is_halted or self._task.reboot:
            return False
        return all(now < self._slots[target].responded_at + SILENCE for target in targets)

    def _poll_request(self) -> RunRequest:
        rollout = self._task.id
        return ShowRun(rollout, withdraw=self._has_problem) if self.is_halted else StartRun(rollout, LEASE)

    def _query_finished(self, now: float) -> RolloutQuery | None:
        """Ask the targets that look unhealthy. Without a slot, ask the canaries or the first one, for the lease."""
        if self.is_halted or now < self._looked_at + POLL:
            return None
        is_soak_over = self._soak_ends is not None and now >= self._soak_ends
        nodes = [*self._lookout.unsure, *(self._unheard if is_soak_over else ())]
        if not nodes and not self._slots:
            nodes = self._canaries() or [target for _, target in self._counted[:1]]
        request = ShowRun(self._task.id, lease=LEASE)
        # Untagged targets share one keeper, or have none.
        recorders = dict.fromkeys(self._progress.recorder(node) for node in nodes)
        names = next(in_batches(request, [recorder for recorder in recorders if recorder]), None)
        if names is None:
            return None
        self._looked_at = now

        def on_reply(node: str, reply: Reply) -> None:
            if node in names:
                self._on_reply(node, reply)
                if is_soak_over and node in self._unheard and reply.status is not None:
                    self._unheard.remove(node)
                    # Many canaries take several queries, so the wait goes on while responses arrive.
                    self._heard_by = max(self._heard_by, now + GATHER_TIME)

        return ask(request, names, on_reply)
