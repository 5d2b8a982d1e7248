"""The reports on rollouts that commands print and programs get."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Flag, StrEnum, auto

from serfmp.model.pickles import loads_older_pickles
from serfmp.rollout.messages import ACTIVE, FAILURES, NodeStatus, Pause, RolloutPlan, RolloutTask, RunState


class RolloutStatus(StrEnum):
    """The state of a rollout, in every command and on the page."""

    RUNNING = "running"
    """A command drives it, or a target is busy."""
    PAUSED = "paused"
    """Its canaries are `ok`, and it waits for a person."""
    STOPPED = "stopped"
    """It can be resumed, and keeps its claim of the name."""
    OK = "ok"
    ENDED = "ended"
    """It is over, and has not succeeded: not all targets are `ok`, or it was aborted."""


def find_status(
    task: RolloutTask,
    counts: Mapping[RunState, int],
    *,
    is_driven: bool,
    is_ended: bool,
    is_ok: bool | None,
    pause: Pause | None = None,
) -> RolloutStatus:
    """Return the state of a rollout. `is_ok` is the verdict of its last driver, which outlasts the targets."""
    succeeded = counts.get(RunState.OK, 0)
    if (is_driven and not is_ended) or not ACTIVE.isdisjoint(counts):
        return RolloutStatus.RUNNING
    if is_ok or (is_ok is None and succeeded == task.size and not task.needs_verdict):
        return RolloutStatus.OK
    if is_ended:
        return RolloutStatus.ENDED
    failed = sum(counts.get(state, 0) for state in FAILURES)
    is_paused = pause is not None and succeeded == pause.succeeded and failed <= pause.failed
    return RolloutStatus.PAUSED if is_paused else RolloutStatus.STOPPED


class RolloutOutcome(StrEnum):
    """The result of a command, from which its exit code follows."""

    OK = "ok"
    """All targets are `ok`, except those that were skipped or absent."""
    FAILED = "failed"
    UNFINISHED = "unfinished"
    """No target has failed, but the rollout has not come to its end."""
    REFUSED = "refused"
    """This driver has started nothing, because not all targets were ready."""
    INTERRUPTED = "interrupted"
    """The operator has stopped this driver, or it has lost its agent."""


class ProblemKind(Flag):
    """The problems on which the advice depends. Reports are pickled, so new kinds come last."""

    NONE = 0
    NAME_HELD = auto()
    UNVERIFIED_RELEASE = auto()
    """The write of the desired release may or may not have worked."""
    ENDED_ELSEWHERE = auto()
    NEEDS_FORCE = auto()
    NEEDS_FORCE_LEAVE = auto()
    PASSED_OVER = auto()


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class RolloutReport:
    """The state of a rollout."""

    plan: RolloutPlan
    outcome: RolloutOutcome
    nodes: dict[str, NodeStatus]
    """The status of each target, in the order of the plan."""
    problems: tuple[str, ...]
    """Why the rollout was refused or has stopped, and which nodes may still have its claim."""
    is_ended: bool
    """Whether the rollout is over: it cannot be resumed."""
    newcomers: tuple[str, ...] = ()
    """Living members that match the filters and are not in the plan, because they appeared later."""
    status: RolloutStatus = RolloutStatus.STOPPED
    warnings: tuple[str, ...] = ()
    """What the rollout waits for, and what nodes cannot do as it was asked."""
    canaries: tuple[str, ...] = ()
    """The targets that must all succeed before the others start, as far as it is known."""
    absent: Mapping[str, str] = field(default_factory=dict)
    """The targets that are absent, or were at their turn, each with its status."""
    waits: tuple[str, ...] = ()
    """What this command is waiting for now, if that takes long: a sentence each, with the limit and the way past."""
    is_kept: bool = False
    """Whether this command has stored the desired release."""
    uncovered: tuple[str, ...] = ()
    """The nodes that ran the replaced rollout, but that the filters of this rollback miss."""
    kinds: ProblemKind = ProblemKind.NONE
    """The kinds of the `problems`."""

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
    """The number of targets in each state, as far as their stored runs were found."""
    held_by: tuple[str, ...]
    """The nodes on which the rollout has not ended. Its targets among them refuse other rollouts of the name."""
    status: RolloutStatus = RolloutStatus.STOPPED

    @property
    def unreported(self) -> int:
        """The number of targets whose record was not found, because they are down or silent, or have forgotten it."""
        return max(0, self.task.size - sum(self.counts.values()))
