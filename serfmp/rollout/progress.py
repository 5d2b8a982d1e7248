"""What a driver knows about a rollout, and the report that it makes of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum

from msgspec.structs import replace

from serfmp.rollout.messages import FAILURES, FINISHED, NodeStatus, Reply, RolloutPlan, RolloutTask, RunState


class RolloutOutcome(StrEnum):
    """How a rollout stands as a whole."""

    OK = "ok"
    """All targets are `ok`."""
    FAILED = "failed"
    UNFINISHED = "unfinished"
    """No target has failed, but some have not finished or were skipped."""
    REFUSED = "refused"
    """This driver has started nothing, because not all targets were ready."""
    INTERRUPTED = "interrupted"
    """The operator has stopped this driver, or it has lost its agent."""


@dataclass(frozen=True, slots=True)
class RolloutReport:
    """The state of a rollout."""

    plan: RolloutPlan
    outcome: RolloutOutcome
    nodes: dict[str, NodeStatus]
    """The status of each target, in the order of the plan."""
    problems: tuple[str, ...]
    """Why the rollout was refused or has stopped, and which nodes may still hold its name."""
    is_ended: bool
    """Whether the rollout is over: it cannot be resumed."""
    newcomers: tuple[str, ...] = ()
    """Living members that match the filters and are not in the plan, because they appeared later."""

    @property
    def counts(self) -> dict[RunState, int]:
        """The number of targets in each state that occurs."""
        counts = Counter(status.state for status in self.nodes.values())
        return {state: counts[state] for state in RunState if counts[state]}


@dataclass(frozen=True, slots=True)
class RolloutSummary:
    """A rollout in the list of all."""

    task: RolloutTask
    counts: dict[RunState, int]
    """The number of targets in each state, as far as their records were found."""
    held_by: tuple[str, ...]
    """The nodes on which the rollout has not ended. Its targets among them refuse other rollouts of this name."""


class RolloutProgress:
    """Collects the replies of the nodes. `skip` are targets that this driver does not start, count or wait for."""

    def __init__(self, plan: RolloutPlan, skip: Collection[str] = ()) -> None:
        self.plan = plan
        self.skip = frozenset(skip)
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
        self.problems: list[str] = []
        self.outcome: RolloutOutcome | None = None
        """Set if the states of the targets do not show it."""

    def absorb(self, node: str, reply: Reply) -> None:
        """Take a participant's reply into account."""
        self.silent.discard(node)
        if reply.is_ended:
            self.ended.add(node)
        if reply.status is not None and node in self.stored and node not in self.untagged:
            self._update(node, reply.status)
        for mark in reply.marks if node == self.plan.keeper else ():
            if mark.position < len(self.plan.targets) and self.plan.targets[mark.position] in self.untagged:
                self._update(self.plan.targets[mark.position], mark.status)

    def recorder(self, target: str) -> str:
        """Return the participant that stores the status of a target; empty if there is none."""
        return self.plan.keeper if target in self.untagged else target

    def status(self, target: str) -> NodeStatus:
        """Return the best knowledge about a target."""
        return self.observed.get(target) or self.stored[target]

    def report(self) -> RolloutReport:
        """Return the present state."""
        nodes = {target: self._shown(target) for target in self.plan.targets}
        states = {status.state for status in nodes.values()}
        if states == {RunState.OK}:
            outcome = RolloutOutcome.OK
        else:
            outcome = self.outcome or (RolloutOutcome.FAILED if states & FAILURES else RolloutOutcome.UNFINISHED)
        return RolloutReport(self.plan, outcome, nodes, tuple(self.problems), bool(self.ended))

    def _update(self, target: str, status: NodeStatus) -> None:
        if status.version >= self.stored[target].version:
            self.stored[target] = status

    def _shown(self, target: str) -> NodeStatus:
        status, recorder = self.status(target), self.recorder(target)
        if status.state in FINISHED or target in self.observed:
            return status
        if recorder in self.silent:
            whose = "" if recorder == target else f"its keeper {recorder} has "
            return replace(status, state=RunState.UNKNOWN, detail=f"{whose}no record, or does not respond")
        if status.state is not RunState.WAITING:
            return status
        if target in self.skip or recorder in self.ended:
            return replace(status, state=RunState.SKIPPED)
        return replace(status, state=RunState.STARTING) if target in self.starting else status
