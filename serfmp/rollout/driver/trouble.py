"""Finds the rollouts that may need an operator's attention. `remedies` suggests how to fix them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from serfmp.rollout.cluster import ClusterView
from serfmp.rollout.desired_release import DesiredRelease, DesiredReport
from serfmp.rollout.messages import HostState, LastRun, RunState
from serfmp.rollout.progress import RolloutStatus, RolloutSummary
from serfmp.rollout.texts import names, release_label
from serfmp.text.plurals import counted

INCOMPLETE: Final = frozenset({RunState.FAILED, RunState.INTERRUPTED})
"""The results that leave a release half installed. An `unhealthy` host has installed it."""


class Sign(Enum):
    """Why a rollout may need the operator's attention."""

    HELD = auto()
    """The rollout has stopped or paused, and blocks other rollouts with its name."""
    RUNNING = auto()
    """A handler is still running, and may or may not have exceeded its timeout."""
    IN_SERVICE = auto()
    """The rollout is over, and hosts still serve its failed or aborted release."""
    OUT_OF_SERVICE = auto()
    """The rollout is over, but some hosts are still out of service. The operator may have accepted that."""


class Trouble(NamedTuple):
    """A rollout that may need the operator's attention, and why."""

    rollout: str
    sign: Sign
    seen: str


def list_troubles(
    summaries: Sequence[RolloutSummary],
    rejected: Mapping[str, Sequence[LastRun]],
    view: ClusterView,
    releases: Mapping[str, DesiredRelease],
) -> Iterator[Trouble]:
    """Yield the rollouts that may need attention, starting with the unfinished ones.

    `rejected` maps each node to its failed or aborted deploys.
    """
    for summary in summaries:
        task = summary.task
        subject = f"rollout {task.id} of {task.name}"
        if summary.status in {RolloutStatus.STOPPED, RolloutStatus.PAUSED}:
            nodes = counted(len(summary.held_by), "node")
            yield Trouble(task.id, Sign.HELD, f"{subject} is {summary.status}, and unfinished on {nodes}")
        elif RunState.RUNNING in summary.counts:
            yield Trouble(task.id, Sign.RUNNING, f"{subject} has a handler that is still running after its -timeout")
    # The remedy for an unfinished rollout also repairs what earlier ones of its name have left.
    unfinished = {summary.task.name for summary in summaries}
    groups: defaultdict[tuple[str, str, Sign], list[str]] = defaultdict(list)
    for node, runs in rejected.items():
        for run in runs:
            desired = releases.get(run.name)
            is_down = view.is_down(node, desired.service if desired else "")
            serves_desired = not is_down and desired is not None and desired.payload == run.payload
            if run.name not in unfinished and not serves_desired:
                sign = Sign.OUT_OF_SERVICE if is_down else Sign.IN_SERVICE
                groups[run.id, f"{run.name} {release_label(run.payload)}", sign].append(node)
    for (rollout, release, sign), group in groups.items():
        state = "but is in service" if sign is Sign.IN_SERVICE else "and is out of service"
        yield Trouble(rollout, sign, f"{release} failed or was aborted, {state} on {names(group)}")


def serves_other_release(report: DesiredReport, node: str) -> bool:
    """Return whether a host that was excluded with -skip still gets requests, but lacks the desired release."""
    run = report.last_runs.get(node)
    has_other = run is not None and (run.payload != report.release.payload or run.state in INCOMPLETE)
    return has_other and report.hosts[node].state is HostState.SKIPPED and node not in report.idle
