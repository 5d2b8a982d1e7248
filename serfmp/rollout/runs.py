"""A node's own run in a rollout: drain, handler, health gate, undrain.

    waiting -> [draining] -> running -> [checking] -> ok, failed, unhealthy or interrupted

Each state is on the disk before its work begins. So a successor of a killed worker knows that a run may have begun, and
never repeats it. It only continues a health gate, which does no harm twice. If the disk refuses a later state, the
write is repeated, and drivers see the earlier state until it succeeds.

Only `ok` ends the drain. A node that has failed stays out of service until a later rollout of the same name succeeds,
or the operator undrains it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from serfmp.errors import UserError
from serfmp.rollout.messages import ACTIVE, OUTPUT_LIMIT, NodeStatus, RolloutTask, RunState, describe_end
from serfmp.rollout.records import RunRecord, RunRecords

GATE_POLL: Final = 0.05
"""Seconds between two looks at the health checks during a gate."""

SAVE_RETRY: Final = 1.0
"""Seconds until a state or the end of a drain that could not be written is written again."""


class RunEnd(msgspec.Struct, frozen=True):
    """How a handler has ended."""

    reason: str = ""
    """Why it has failed; empty for success."""
    code: int | None = None
    output: bytes = b""
    is_killed: bool = False
    """Whether a signal from outside the agent ended it, as during a shutdown of the host."""


class RunHost(Protocol):
    """The agent, as a rollout sees it. It calls all callbacks later, never within the call."""

    name: str
    boot: str
    """Changes when the host boots; empty if it is not known."""

    def now(self) -> float:
        """Return the seconds of a monotonic clock."""

    def wall_time(self) -> float:
        """Return the seconds since the epoch. They are only shown, and decide nothing."""

    def call_later(self, seconds: float, callback: Callable[[], None]) -> object:
        """Call `callback()` after this time."""

    def check_handler(self, name: str) -> None:
        """Raise `UserError` unless exactly one handler is for the query with this name."""

    def run(self, task: RolloutTask, on_end: Callable[[RunEnd], None]) -> None:
        """Run the handler."""

    def drain(self, task: RolloutTask, is_drained: bool, done: Callable[[str], None]) -> None:
        """Begin or end the drain that belongs to rollouts with this name, then call `done(error)`."""

    def begin_gate(self) -> None:
        """Run all health checks now."""

    def unverified(self, since: float) -> list[str]:
        """Return a text for each service whose check has not passed often enough in runs that began after `since`."""

    def on_state(self, task: RolloutTask, status: NodeStatus) -> None:
        """Log and count a new state of the run."""


class OwnRuns:
    """The runs of one node. `on_finished(id)` is called when the last state of a run is stored."""

    def __init__(self, host: RunHost, records: RunRecords, on_finished: Callable[[str], None]) -> None:
        self._host = host
        self._records = records
        self._on_finished = on_finished
        self.is_stopping = False
        """Whether the agent stops. Then no run begins, and the next worker judges open gates."""

    def recover(self) -> None:
        """Deal with the runs that an earlier worker has left unfinished."""
        for record in list(self._records.stored.values()):
            task = record.task
            if task is None or record.state not in ACTIVE:
                continue
            if record.state is RunState.CHECKING or (task.reboot and record.state is RunState.RUNNING):
                self._begin_gate(task, None)
            else:
                self._finish(task, RunState.INTERRUPTED, f"the agent or its worker ended while {record.state}")

    def start(self, task: RolloutTask, done: Callable[[str], None]) -> None:
        """Begin the run, unless it has begun. Call `done(error)` when that is stored or refused."""
        is_new = False

        def begin(record: RunRecord) -> RunRecord:
            nonlocal is_new
            if not self._may_start(record):
                return record
            if self.is_stopping:
                raise UserError("is stopping")
            is_new = True
            status = NodeStatus(RunState.DRAINING if task.drain else RunState.RUNNING, 1, None, self._host.wall_time())
            return replace(record, status=status, boot=self._host.boot)

        def on_saved(error: str) -> None:
            if is_new and not error:
                self._publish(task)
                if task.drain:
                    self._host.drain(task, True, lambda error: self._on_drained(task, error))
                else:
                    self._run(task)
            done(error)

        self._records.change(task.id, begin, on_saved)

    def _may_start(self, record: RunRecord) -> bool:
        return record.state is RunState.WAITING and not record.is_ended

    def _on_drained(self, task: RolloutTask, error: str) -> None:
        if error:
            self._finish(task, RunState.FAILED, f"cannot drain: {error}")
        else:
            self._host.call_later(task.drain, lambda: self._enter(task, RunState.RUNNING, lambda: self._run(task)))

    def _run(self, task: RolloutTask) -> None:
        if self.is_stopping:
            self._finish(task, RunState.INTERRUPTED, "the agent stopped before the handler could start")
        else:
            self._host.run(task, lambda end: self._on_end(task, end))

    def _on_end(self, task: RolloutTask, end: RunEnd) -> None:
        if not end.reason or (task.reboot and (end.is_killed or self.is_stopping)):
            self._begin_gate(task, replace(end, reason=""))
        elif self.is_stopping:
            self._finish(task, RunState.INTERRUPTED, end=replace(end, reason=f"the agent stopped ({end.reason})"))
        else:
            self._finish(task, RunState.FAILED, end=end)

    # --- the gate -----------------------------------------------------------------------------------------------------

    def _begin_gate(self, task: RolloutTask, end: RunEnd | None) -> None:
        since = self._host.now()
        if self._find_obstacle(task, since):
            self._host.begin_gate()
            self._enter(task, RunState.CHECKING, lambda: self._judge(task, since), end=end)
        else:
            self._pass(task, end)

    def _find_obstacle(self, task: RolloutTask, since: float) -> str:
        if task.reboot and self._records.get(task.id).boot == self._host.boot:
            return "the host has not rebooted"
        return "; ".join(self._host.unverified(since)) if task.gate else ""

    def _judge(self, task: RolloutTask, since: float) -> None:
        if self.is_stopping:
            return
        obstacle = self._find_obstacle(task, since)
        if not obstacle:
            self._pass(task, None)
        elif self._host.now() >= since + task.gate:
            self._finish(task, RunState.UNHEALTHY, obstacle)
        else:
            self._host.call_later(GATE_POLL, lambda: self._judge(task, since))

    def _pass(self, task: RolloutTask, end: RunEnd | None) -> None:
        def on_undrained(error: str) -> None:
            if error:
                self._host.call_later(SAVE_RETRY, lambda: self._pass(task, end))
            else:
                self._finish(task, RunState.OK, end=end)

        if self._may_be_drained(task.name):
            self._host.drain(task, False, on_undrained)
        else:
            on_undrained("")

    def _may_be_drained(self, name: str) -> bool:
        """Return whether a rollout with this name has drained the node, and none has succeeded since."""
        for record in reversed(self._records.stored.values()):
            if record.task is not None and record.task.name == name and record.state is not RunState.WAITING:
                if record.state is RunState.OK:
                    return False
                if record.task.drain:
                    return True
        return False

    # --- states -------------------------------------------------------------------------------------------------------

    def _finish(self, task: RolloutTask, state: RunState, reason: str = "", end: RunEnd | None = None) -> None:
        self._enter(task, state, lambda: self._on_finished(task.id), reason, end)

    def _enter(
        self, task: RolloutTask, state: RunState, then: Callable[[], None], reason: str = "", end: RunEnd | None = None
    ) -> None:
        """Store the next state, however long that takes, and then call `then`."""
        now = self._host.wall_time()

        def change(record: RunRecord) -> RunRecord:
            old = record.status or NodeStatus()
            status = replace(old, state=state, version=old.version + 1, seconds=max(0.0, now - old.started))
            if end is not None:
                status = replace(status, code=end.code, detail=describe_end(end.reason, end.output))
                record = replace(record, output=end.output[-OUTPUT_LIMIT:])
            return replace(record, status=replace(status, detail=describe_end(reason)) if reason else status)

        def on_saved(error: str) -> None:
            if error:
                self._host.call_later(SAVE_RETRY, lambda: self._records.change(task.id, change, on_saved))
            else:
                self._publish(task)
                then()

        self._records.change(task.id, change, on_saved)

    def _publish(self, task: RolloutTask) -> None:
        self._host.on_state(task, self._records.get(task.id).status or NodeStatus())
