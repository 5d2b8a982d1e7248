"""The step that runs the targets of a rollout: order, window, canaries and the failure budget.

A target gets a *slot* only after all earlier ones of the plan have had one, and only while fewer than `parallel` slots
are open. A slot closes when its target has finished. Since order and number are fixed in the plan, and a finished node
stays finished, any number of drivers together keep to the window. They need not know of each other.

A tagged target is asked to start again and again, which is also the poll. An untagged one is first marked at the
keeper. The driver whose token wins sends it the plain query, once, and reports the result with further marks.

The driver's view of the cluster (`serfmp.rollout.lookout`) can delay a start, but never changes the order. A target
that has left, or that has failed before its turn, counts as a failure and gets no slot.

After a *halt* no slot opens, and the step ends when the open ones have closed. Their polls cannot start a run then.
If a problem is the cause, they also withdraw the drains that still wait.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from serfmp.rollout.cluster import DriverHost
from serfmp.rollout.lookout import LEFT, SETTLE, Lookout
from serfmp.rollout.messages import (
    ACTIVE,
    FAILURES,
    FINISHED,
    HOLD,
    LEASE,
    MARK_GRACE,
    QUERY_TIME,
    Mark,
    MarkRun,
    NodeStatus,
    Reply,
    RunRequest,
    RunState,
    ShowRun,
    StartRun,
    describe_end,
)
from serfmp.rollout.progress import RolloutOutcome, RolloutProgress
from serfmp.rollout.steps import GATHER_TIME, RolloutQuery, ask, in_batches

POLL: Final = 0.5
"""Minimum seconds between two polls."""

POLL_AGAIN: Final = HOLD - POLL - 0.2
"""Seconds after which a running target is due again. Its last request is still open then, so no end is noticed late."""

DOUBT_TIME: Final = 60.0
"""Seconds for which a driver waits for its agent to know the cluster."""


@dataclass(slots=True)
class _Slot:
    target: str
    position: int
    state: RunState
    """The state to which `since` refers."""
    since: float
    asked_at: float = -math.inf
    started_at: float = -math.inf
    """When the target was last sent something that can start it."""
    won_at: float = -math.inf
    """When the last mark was sent that won an untagged target."""
    gate_at: float | None = None
    """When the health gate of an untagged target began."""
    checked_at: float = -math.inf
    is_idle: bool = False
    """Whether the target has not started, and none of this driver's requests can start it any more."""


class RolloutWindow:
    """Runs the targets that have not finished. All participants have the plan, and `progress` has their replies."""

    def __init__(self, progress: RolloutProgress, host: DriverHost) -> None:
        self._progress = progress
        self._host = host
        self._plan = plan = progress.plan
        self._task = plan.task
        self._counted = [(at, name) for at, name in enumerate(plan.targets) if name not in progress.skip]
        self._queue = deque((at, name) for at, name in self._counted if self._stored(name) is RunState.WAITING)
        self._slots: dict[str, _Slot] = {}
        self._is_new = True
        self._polled_at = -math.inf
        self._lookout = Lookout(progress)
        self._looked_at = -math.inf
        self._blocked_at: float | None = None
        """Since when nothing runs, and the next target cannot start."""
        self._soak_ends: float | None = None
        self._unheard: list[str] = []
        """The tagged canaries that have not responded to a request from the end of the soak or later."""
        self._heard_by = math.inf
        self._canaries_end = end = progress.find_canaries_end()
        is_past = any(at >= end and self._stored(name) is not RunState.WAITING for at, name in self._counted)
        has_canaries = any(self._stored(name) not in FINISHED for name in self._canaries())
        has_paused = progress.pause is not None and progress.pause.position >= end and not has_canaries
        self.is_soaked = not self._task.soak or is_past or has_paused
        # Nodes of level 0 store no pause, so with only those, each resume would come to it again.
        is_pause_ahead = not self.is_soaked and any(progress.levels.values())
        self._is_before_pause = self._task.pause and (has_canaries or is_pause_ahead)
        self.is_halted = False
        self._has_problem = False
        self.is_blocked = False
        """Whether it has halted because a start would take a service down, or the agent does not know the cluster."""

    def advance(self, now: float) -> bool:
        """See `Step`."""
        self._lookout.look(self._host.view(), now)
        self._canaries_end = self._progress.find_canaries_end()
        if self._is_new:
            self._is_new = False
            for position, target in self._counted:
                if self._stored(target) in ACTIVE:
                    self._open(position, target, now)
        for slot in list(self._slots.values()):
            self._observe(slot, now)
            if self._is_closed(slot, now):
                del self._slots[slot.target]
                self._progress.starting.discard(slot.target)
        for entry in [entry for entry in self._queue if self._lookout.view.has_left(entry[1])]:
            self._queue.remove(entry)
            self._progress.judge(entry[1], RunState.UNKNOWN, LEFT)
        self._check_failures()
        self._check_drains()
        if self._progress.ended:
            self._halt("")
        elif self._host.is_interrupted and not self.is_halted:
            self._progress.outcome = RolloutOutcome.INTERRUPTED
            self._halt("")
        while self._queue and not self.is_halted and self._may_open(*self._queue[0], now):
            position, target = self._queue.popleft()
            if self._lookout.view.find_absent([target]):
                self._progress.judge(target, RunState.UNKNOWN, "it was a failed member at its turn")
                self._check_failures()
            else:
                self._lookout.on_start(target)
                self._open(position, target, now)
        if self._slots:
            return False
        return self.is_halted or not (self._queue or self._lookout.unsure or self._is_soaking(now))

    def next_query(self, now: float) -> RolloutQuery | None:
        """See `Step`."""
        for slot in self._slots.values():
            if slot.target in self._progress.untagged and (query := self._query_untagged(slot, now)):
                return query
        return self._query_tagged(now) or self._query_finished(now)

    # --- slots --------------------------------------------------------------------------------------------------------

    def _stored(self, target: str) -> RunState:
        return self._progress.stored[target].state

    def _canaries(self) -> list[str]:
        return [name for name in self._plan.targets[: self._canaries_end] if name not in self._progress.skip]

    def _may_open(self, position: int, target: str, now: float) -> bool:
        lookout = self._lookout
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
            return self._wait_for(outage, SETTLE, now)
        self._blocked_at = None
        # One target may always run: the rollout may be what repairs the others.
        down = lookout.count_down(target, self._slots) if self._slots else None
        return down is None or len(self._slots) + down < self._plan.parallel

    def _wait_for(self, obstacle: str, seconds: float, now: float) -> bool:
        """Halt if an obstacle outlasts all open slots by this time. Return False."""
        if self._slots or self._blocked_at is None:
            self._blocked_at = now
        elif now >= self._blocked_at + seconds:
            self.is_blocked = True
            self._halt(obstacle)
        return False

    def _is_soaking(self, now: float) -> bool:
        """Return whether the canaries, which have finished, must stay healthy for longer."""
        if not self.is_soaked:
            if self._soak_ends is None:
                self._soak_ends = now + self._task.soak
                self._unheard = [name for name in self._canaries() if name not in self._progress.untagged]
            doubt = self._lookout.view.doubt
            self.is_soaked = now >= self._soak_ends and not (doubt or self._unheard)
            if doubt or now < self._soak_ends:
                self._heard_by = max(now, self._soak_ends) + GATHER_TIME
            elif now >= self._heard_by:
                for name in self._unheard:
                    self._progress.judge(name, RunState.UNKNOWN, "it does not respond at the end of the soak")
                self._check_failures()
            if now >= self._soak_ends + DOUBT_TIME and doubt:
                self._halt(f"the canaries cannot be judged while {doubt}")
        return not self.is_soaked

    def _has_room(self, position: int) -> bool:
        canary = self._canaries_end
        waits_for_canary = position >= canary and any(slot.position < canary for slot in self._slots.values())
        return len(self._slots) < self._plan.parallel and not waits_for_canary

    def _open(self, position: int, target: str, now: float) -> None:
        self._slots[target] = _Slot(target, position, self._stored(target), now)
        self._progress.starting.add(target)

    def _is_closed(self, slot: _Slot, now: float) -> bool:
        state, task = self._stored(slot.target), self._task
        if state is not slot.state:
            slot.state, slot.since = state, now
        if slot.target in self._progress.observed:
            if self._progress.observed[slot.target].state is state and state in FINISHED:
                return True
        elif state in FINISHED or (state is RunState.WAITING and slot.is_idle):
            return True
        if self._lookout.view.has_left(slot.target) and not task.reboot:
            self._progress.judge(slot.target, RunState.UNKNOWN, LEFT)
            return True
        # A change of the state is seen up to one query later.
        patience = (
            task.timeout + QUERY_TIME + {RunState.DRAINING: task.drain, RunState.CHECKING: task.gate}.get(state, 0)
        )
        if slot.target in self._progress.untagged:
            patience += 2 * MARK_GRACE
        if now < slot.since + patience:
            return False
        recorder = self._progress.recorder(slot.target)
        who = slot.target if recorder == slot.target else f"{recorder}, the keeper of {slot.target},"
        self._halt(f"{who} has not reported an end within the timeout of {task.timeout:g}s")
        return True

    def _check_failures(self) -> None:
        if self._has_problem:
            return
        failed = [(at, name) for at, name in self._counted if self._progress.status(name).state in FAILURES]
        if failed and failed[0][0] < self._canaries_end:
            self._halt(f"the canary {failed[0][1]} has failed")
        elif len(failed) > self._plan.max_failures:
            nodes = "node has" if len(failed) == 1 else "nodes have"
            self._halt(f"{len(failed)} {nodes} failed, and -max-failures is {self._plan.max_failures}")

    def _check_drains(self) -> None:
        """Halt if a target has become the last passing instance during its drain."""
        if self._has_problem or self._lookout.view.doubt:
            return
        for target in self._slots:
            if self._stored(target) is RunState.DRAINING and (outage := self._lookout.find_outage(target, self._slots)):
                self._halt(outage)

    def _halt(self, problem: str) -> None:
        self.is_halted = True
        self._has_problem |= bool(problem)
        if problem and problem not in self._progress.problems:
            self._progress.problems.append(problem)

    def _on_reply(self, node: str, reply: Reply) -> None:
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
            # All that are due become new, because their names may need several queries.
            for slot in slots:
                if now >= slot.asked_at + (POLL if self.is_halted else POLL_AGAIN):
                    slot.asked_at, self._polled_at = -math.inf, now
        request = self._poll_request()
        names = next(in_batches(request, (slot.target for slot in slots if slot.asked_at == -math.inf)), None)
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
                if slot is not None and (reply.is_ended or now >= slot.started_at + QUERY_TIME):
                    slot.is_idle = True

        return ask(request, names, on_reply)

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
        names = next(in_batches(request, filter(None, dict.fromkeys(map(self._progress.recorder, nodes)))), None)
        if names is None:
            return None
        self._looked_at = now

        def on_reply(node: str, reply: Reply) -> None:
            if node in names:
                self._on_reply(node, reply)
                if is_soak_over and node in self._unheard and reply.status is not None:
                    self._unheard.remove(node)
                    self._heard_by = max(self._heard_by, now + GATHER_TIME)

        return ask(request, names, on_reply)

    # --- untagged targets ---------------------------------------------------------------------------------------------

    def _query_untagged(self, slot: _Slot, now: float) -> RolloutQuery | None:
        status, keeper = self._progress.observed.get(slot.target), self._plan.keeper
        if status is None:
            # An old win is not used: this process may have been stopped for longer than the keeper waits.
            if not self.is_halted and (not keeper or now < slot.won_at + QUERY_TIME):
                return self._send_plain(slot, now)
            status = NodeStatus() if self.is_halted else NodeStatus(RunState.RUNNING, started=self._host.wall_time())
        elif status.state is self._stored(slot.target):
            return None
        if not keeper or now < slot.asked_at + POLL_AGAIN:
            return None
        slot.asked_at = now

        def on_reply(node: str, reply: Reply) -> None:
            if node != keeper:
                return
            self._on_reply(node, reply)
            slot.is_idle |= status.state is RunState.WAITING
            if self._has_won(reply):
                slot.won_at = max(slot.won_at, now)

        return ask(MarkRun(self._task.id, Mark(slot.position, self._host.token, status)), [keeper], on_reply)

    def _has_won(self, reply: Reply) -> bool:
        return any(mark.token == self._host.token and mark.status.state is RunState.RUNNING for mark in reply.marks)

    def _send_plain(self, slot: _Slot, now: float) -> RolloutQuery:
        slot.started_at = slot.since = now
        excused = tuple(sorted(self._lookout.excused.get(slot.target, ())))
        self._progress.observed[slot.target] = NodeStatus(
            RunState.RUNNING, started=self._host.wall_time(), excused=excused
        )
        return RolloutQuery(self._task.name, self._task.payload, (slot.target,), self._task.timeout, self._reader(slot))

    def _reader(self, slot: _Slot) -> Callable[[str, bytes, bool], None]:
        def on_answer(node: str, payload: bytes, is_failure: bool) -> None:
            if node != slot.target or self._progress.observed[node].state is not RunState.RUNNING:
                return
            if is_failure:
                reason, _, errors = payload.partition(b"\n")
                self._set(slot, RunState.FAILED, describe_end(reason.decode(errors="replace"), errors))
            else:
                self._set(slot, RunState.CHECKING, describe_end("", payload))

        return on_answer

    def _observe(self, slot: _Slot, now: float) -> None:
        """Judge the timeout and the health gate of an untagged target that this driver has started."""
        status = self._progress.observed.get(slot.target)
        if status is None:
            slot.is_idle |= self.is_halted and not self._progress.recorder(slot.target)
            return
        if status.state is RunState.RUNNING and now >= slot.started_at + self._task.timeout:
            self._set(slot, RunState.UNKNOWN, "no response: the handler failed, printed nothing, or still runs")
        elif status.state is RunState.CHECKING and now >= slot.checked_at + POLL:
            slot.checked_at = now
            slot.gate_at = now if slot.gate_at is None else slot.gate_at
            trouble = self._lookout.find_trouble(slot.target) if self._task.gate else ""
            if not trouble:
                self._set(slot, RunState.OK, status.detail)
            elif now >= slot.gate_at + self._task.gate:
                self._set(slot, RunState.UNHEALTHY, describe_end(trouble))
        if not self._plan.keeper:
            self._progress.stored[slot.target] = self._progress.observed[slot.target]

    def _set(self, slot: _Slot, state: RunState, detail: str) -> None:
        old = self._progress.observed[slot.target]
        seconds = max(0.0, self._host.wall_time() - old.started)
        self._progress.observed[slot.target] = replace(old, state=state, seconds=seconds, detail=detail)
        slot.asked_at = -math.inf
