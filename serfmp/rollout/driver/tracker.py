"""What a driver knows about its rollout, from the replies of the nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Protocol

from msgspec.structs import replace

from serfmp.rollout.cluster import ClusterView
from serfmp.rollout.messages import (
    FAILURES,
    FINISHED,
    VERDICT_ABORTED,
    VERDICT_OK,
    NodeStatus,
    Pause,
    Reply,
    RolloutPlan,
    RunState,
    describe_end,
)
from serfmp.rollout.progress import RolloutOutcome, RolloutReport, find_status
from serfmp.rollout.texts import grouped


class RolloutProgress:
    """Collects the replies of the nodes. `skip` are targets that this driver does not start, count or wait for."""

    def __init__(self, plan: RolloutPlan, skip: Collection[str] = (), *, force: bool = False) -> None:
        if plan.task.keep:  # see `keep`
            plan = replace(plan, targets=plan.targets[: plan.task.size])
        self.plan = plan
        self.force = force or plan.force
        self.skip = frozenset(skip)
        self.absent: dict[str, str] = {}
        """The targets that this driver has found absent, with their status. They are treated as if in `skip`."""
        self.occupied: dict[str, str] = {}
        """The targets that last said that another rollout is running on them, each with that phrase."""
        self.deferred: dict[str, str] = {}
        """The targets that cannot start now, each with the reason (`deferrals`)."""
        self.moved: dict[str, None] = {}
        """The targets that have lost their place in the order of the plan, and come after all others."""
        self.unclaimed: set[str] = set()
        """The targets of a rollback that have not accepted its claim."""
        self.suspects: set[str] = set()
        """The targets that ran the same payload for a replaced rollout. It may be what makes them hang."""
        self.uncovered: set[str] = set()
        """The nodes that ran the replaced rollout, but that a rollback's filters miss. They prevent a success."""
        self.kills = False
        """Whether a rollback also terminates the handlers of hosts that are catching up."""
        self.passed_over: dict[str, str] = {}
        """The targets that a rollback has given up on, each with the reason. They prevent a success."""
        self.unused: set[str] = set()
        """The targets that are `ok`, but get no requests. They are no canaries."""
        self.untagged = frozenset(plan.untagged)
        self.stored = dict.fromkeys(plan.targets, NodeStatus())
        """The newest status that each target or its keeper has reported."""
        self.observed: dict[str, NodeStatus] = {}
        """The status of the untagged targets that this driver has sent their query. The keeper gets it afterwards."""
        self.starting: set[str] = set()
        self.silent: set[str] = set()
        """Participants that did not respond to the last request to all."""
        self.ended: set[str] = set()
        """Participants on which the rollout has ended."""
        self.judged: dict[str, NodeStatus] = {}
        """The failures that this driver has seen, and that the targets have not reported."""
        self.levels: dict[str, int] = {}
        """The `Reply.level` of each participant that has responded."""
        self.is_driving = False
        self.verdict = ""
        """See `EndRun.verdict`. It is never that of an abort."""
        self.is_aborted = False
        self.pause: Pause | None = None
        self._driven: set[str] = set()
        self._disk_errors: dict[str, str] = {}
        self.is_kept = False
        self.waits: list[str] = []
        self.warnings: list[str] = []
        self.problems: list[str] = []
        self.outcome: RolloutOutcome | None = None
        """The outcome, if the states of the targets do not show it."""

    @property
    def has_started(self) -> bool:
        """Whether any target is known to have started."""
        return any(status.version for status in self.stored.values())

    @property
    def counted(self) -> list[str]:
        """The targets that count for the window, the budget of failures and the result, in their order."""
        others = self.skip.union(self.absent, self.passed_over)
        return [target for target in self.plan.targets if target not in others]

    @property
    def failed(self) -> list[str]:
        """The counted targets that have failed."""
        return [target for target in self.counted if self.status(target).state in FAILURES]

    @property
    def unavailable(self) -> set[str]:
        """The hosts that the driver cannot rely on to serve, whatever their tags say.

        A host that was found absent may be flapping, and a silent one as unreachable for clients as for the driver. The
        handler of another rollout may restart the service at any moment.
        """
        return {*self.absent, *self.silent, *self.occupied}

    def is_started(self, target: str) -> bool:
        """Return whether a target has reported that it is beyond `waiting`."""
        return self.stored[target].state is not RunState.WAITING

    def in_order(self, targets: Iterable[str]) -> list[str]:
        """Return targets, which are in the order of the plan, with the `moved` ones at the end."""
        ranks = {target: rank for rank, target in enumerate(self.moved, 1)}
        return sorted(targets, key=lambda target: ranks.get(target, 0))

    def move_last(self, target: str) -> None:
        """Put a target behind all others."""
        self.moved.pop(target, None)
        self.moved[target] = None

    def defer(self, target: str, reason: str) -> None:
        """Let the other targets go ahead of one that cannot start now."""
        self.deferred[target] = reason
        self.move_last(target)

    def pass_over(self, target: str, reason: str) -> None:
        """Give up on a target that a rollback cannot start."""
        self.deferred.pop(target, None)
        self.occupied.pop(target, None)
        self.passed_over[target] = reason

    def admit(self, nodes: Sequence[str]) -> None:
        """Count these members as targets: newcomers, or targets that were absent."""
        self.plan = self.plan.extended(nodes)
        for node in nodes:
            self.stored.setdefault(node, NodeStatus())
            self.absent.pop(node, None)

    def absorb(self, node: str, reply: Reply) -> None:
        """Take a participant's reply into account."""
        self.silent.discard(node)
        self.levels[node] = max(reply.level, self.levels.get(node, 0))
        if reply.verdict == VERDICT_ABORTED:
            self.is_aborted = True
        else:
            self.verdict = self.verdict or reply.verdict
        self.pause = max(filter(None, [self.pause, reply.pause]), default=None)
        if reply.is_driven:
            self._driven.add(node)
        else:
            self._driven.discard(node)
        self._disk_errors.pop(node, None)
        if reply.disk_error:
            self._disk_errors[node] = reply.disk_error
        if reply.delay:
            self.warn(f"{node} {reply.delay}")
        self.occupied.pop(node, None)
        if (reply.delay or reply.has_conflict) and node in self.stored:
            self.occupied[node] = reply.delay or "is busy with another rollout"
        if reply.is_ended:
            self.ended.add(node)
        if reply.status is not None and node in self.stored and node not in self.untagged:
            self._update(node, reply.status)
            if reply.relapse:
                self.judge(node, RunState.UNHEALTHY, reply.relapse)
        for mark in reply.marks if node == self.plan.keeper else ():
            if mark.position < len(self.plan.targets) and self.plan.targets[mark.position] in self.untagged:
                self._update(self.plan.targets[mark.position], mark.status)

    def judge(self, target: str, state: RunState, reason: str) -> None:
        """Count a target as failed, whatever it has reported."""
        self.judged.setdefault(target, replace(self.status(target), state=state, detail=describe_end(reason)))

    def warn(self, text: str) -> None:
        """Add a warning, once."""
        if text not in self.warnings:
            self.warnings.append(text)

    def recorder(self, target: str) -> str:
        """Return the participant that stores the status of a target; empty if there is none."""
        return self.plan.keeper if target in self.untagged else target

    def status(self, target: str) -> NodeStatus:
        """Return the best knowledge about a target."""
        reported = self.observed.get(target) or self.stored[target]
        return reported if reported.state in FAILURES else self.judged.get(target, reported)

    def find_canaries(self) -> list[str]:
        """Return the canaries: the first targets that serve the new release, or may do so after their run."""
        others = self.unused.union(filter(self._stays_sick, self.plan.targets[: self.plan.first_canary]))
        return [target for target in self.in_order(self.counted) if target not in others][: self.plan.canary]

    def _stays_sick(self, target: str) -> bool:
        status, wanted = self.status(target), set(self.plan.services)
        is_repaired = not wanted.isdisjoint(status.verified) and wanted.isdisjoint(status.excused)
        return status.state in FINISHED and not is_repaired

    def mark_pause(self, position: int) -> None:
        """Note that the rollout pauses before this target."""
        states = [self._shown(target).state for target in self.plan.targets]
        self.pause = Pause(position, states.count(RunState.OK), sum(state in FAILURES for state in states))

    def report(self) -> RolloutReport:
        """Return the present state."""
        nodes = {target: self._shown(target) for target in self.plan.targets}
        counts = Counter(status.state for status in nodes.values())
        is_ok = self.verdict == VERDICT_OK if self.verdict or self.is_aborted else None
        failure = "" if is_ok else self.verdict
        if is_ok:
            outcome = RolloutOutcome.OK
        elif self.outcome:
            outcome = self.outcome
        elif is_ok is None and counts.keys() == {RunState.OK} and not self.plan.task.needs_verdict:
            outcome = RolloutOutcome.OK
        else:
            outcome = RolloutOutcome.FAILED if counts.keys() & FAILURES or failure else RolloutOutcome.UNFINISHED
        is_driven = self.is_driving or bool(self._driven - self.silent)
        status = find_status(
            self.plan.task, counts, is_driven=is_driven, is_ended=bool(self.ended), is_ok=is_ok, pause=self.pause
        )
        problems = dict.fromkeys([*self.problems, *([failure] if failure and not self.judged else [])])
        warnings = (*self.warnings, *grouped(self._disk_errors))
        canaries, is_ended = tuple(self.find_canaries()), bool(self.ended)
        return RolloutReport(
            *(self.plan, outcome, nodes, tuple(problems), is_ended, (), status, warnings, canaries, dict(self.absent)),
            waits=tuple(self.waits),
            is_kept=self.is_kept,
            uncovered=tuple(sorted(self.uncovered)),
        )

    def _update(self, target: str, status: NodeStatus) -> None:
        if status.version >= self.stored[target].version:
            self.stored[target] = status

    def _shown(self, target: str) -> NodeStatus:
        status, recorder = self.status(target), self.recorder(target)
        if status.state in FINISHED or target in self.observed:
            return status
        if target in self.absent:
            return replace(status, state=RunState.SKIPPED, detail=f"its member status is {self.absent[target]}")
        if target in self.passed_over:
            return replace(status, state=RunState.SKIPPED, detail=describe_end(f"it {self.passed_over[target]}"))
        if target in self.deferred and recorder not in self.ended:
            return replace(status, detail=describe_end(f"it {self.deferred[target]}"))
        if recorder in self.silent:
            whose = "" if recorder == target else f"{recorder}, which tracks it, has "
            return replace(status, state=RunState.UNKNOWN, detail=f"{whose}no record, or is not responding")
        if status.state is not RunState.WAITING:
            return status
        if target in self.skip or recorder in self.ended:
            return replace(status, state=RunState.SKIPPED)
        return replace(status, state=RunState.STARTING) if target in self.starting else status


class DriverHost(Protocol):
    """What a driver needs besides queries."""

    token: int
    """A random number that no other driver has."""
    is_interrupted: bool
    """Whether the operator wants the rollout to stop."""

    def wall_time(self) -> float:
        """Return the seconds since the epoch."""

    def view(self) -> ClusterView:
        """Return the cluster. The driver calls this with each poll, so the host may keep a view for a moment."""

    def known_serial(self, name: str) -> int:
        """Return the serial of the desired release of a name; 0 if the agent knows none."""

    def keep(self, progress: RolloutProgress) -> str:
        """Store the desired release of a rollout on the members. Return why that is not verified; empty if it is."""
