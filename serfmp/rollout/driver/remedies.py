"""The rollbacks that the command, `doctor` and the web UI suggest, so that all of them give the same answer.

A deploy that has not finished, for whatever reason, leaves its release on the hosts that it reached. The remedy is a
rollback to the release that those hosts ran before. The remedy for an unfinished rollback is to repeat it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from serfmp.rollout.driver.rollback import default_max_failures
from serfmp.rollout.kept import KeptRelease
from serfmp.rollout.messages import FAILURES, History, LastRun, ListRuns, RolloutPlan, RunState
from serfmp.rollout.planning import RolloutOptions
from serfmp.rollout.progress import ProblemKind, RolloutOutcome, RolloutReport, RolloutStatus
from serfmp.rollout.releases import find_last_runs
from serfmp.rollout.steps import Procedure, Survey
from serfmp.rollout.texts import filter_flags, release_label, suggest_rollout, time_span


@dataclass(frozen=True, slots=True)
class Remedy:
    """A new rollout that repairs the fleet."""

    purpose: str
    name: str
    payload: bytes
    options: Mapping[str, Any]
    """The fields of `RolloutOptions` that the operator must give."""
    is_rollback: bool = True
    """Whether it needs -rollback. Otherwise it needs -replace."""

    @property
    def command(self) -> str:
        """The command line."""
        given = dict(self.options)
        flags = ["-rollback" if self.is_rollback else "-replace"]
        flags += filter_flags(given.pop("nodes", ()), given.pop("tags", {}), given.pop("service", ""))
        flags += [f"-skip={node}" for node in given.pop("skip", ())]
        for key, value in given.items():
            if isinstance(value, bool):
                flags.append(f"-{key}" if value else f"-{key}=false")
            else:
                flags.append(f"-{key.replace('_', '-')}={time_span(value) if isinstance(value, float) else value}")
        return suggest_rollout(self.name, self.payload, flags)

    @property
    def advice(self) -> tuple[str, str]:
        """The purpose, with a hint if the command needs a file, and the command."""
        is_typed = self.payload.decode(errors="surrogateescape").isprintable()
        return self.purpose if is_typed else f"{self.purpose} (put the payload in FILE)", self.command


def find_remedies(report: RolloutReport, kept: KeptRelease | None) -> Procedure[list[Remedy]]:
    """Return the remedies for a rollout, the best one first. `kept` is the desired release."""
    if not needs_remedy(report, kept):
        return []
    plan = report.plan
    responsive = [
        node
        for node, status in report.nodes.items()
        if node not in plan.untagged and node not in report.absent and status.state is not RunState.UNKNOWN
    ]
    survey = Survey(ListRuns(plan.task.name, wants_last_runs=True, history=History.NONE), responsive)
    yield survey
    last_runs = find_last_runs(plan.task.name, survey.replies)
    reached = [last_runs.get(node) for node, status in report.nodes.items() if status.started]
    if report.is_ended and reached and all(run and run.id != plan.task.id for run in reached):
        return []  # later rollouts have replaced its release everywhere
    return repeat_rollback(report, kept) if plan.rollback else undo(plan, kept, last_runs)


def needs_remedy(report: RolloutReport, kept: KeptRelease | None) -> bool:
    """Return whether a rollout may have left the fleet between two releases."""
    task = report.plan.task
    # A pipeline that was superseded must not undo the deploy that replaced it.
    if report.outcome is RolloutOutcome.OK or ProblemKind.ENDED_ELSEWHERE in report.kinds:
        return False
    if report.status is RolloutStatus.RUNNING and report.outcome is RolloutOutcome.UNFINISHED and not report.is_ended:
        return False  # it is going well
    if report.plan.rollback:
        return report.outcome is not RolloutOutcome.REFUSED and (not kept or kept.id == task.id or kept.precedes(task))
    has_reached_host = any(status.started or status.state in FAILURES for status in report.nodes.values())
    is_desired = kept is not None and (kept.payload == task.payload or not kept.precedes(task))
    is_desired |= ProblemKind.UNVERIFIED_RELEASE in report.kinds
    return task.installs_release and has_reached_host and not is_desired


def undo(plan: RolloutPlan, kept: KeptRelease | None, last_runs: Mapping[str, LastRun]) -> list[Remedy]:
    """Return the rollbacks to the releases that the targets of a plan ran before it; none if no host knows one."""
    task, options = plan.task, _find_options(plan, kept, is_repeat=False)
    desired = b""
    if kept and kept.payload != task.payload:
        desired = kept.payload
    elif kept and not kept.undoes_previous:
        desired = kept.previous
    votes = Counter(
        run.payload
        if run.state is RunState.OK and not run.is_rejected and run.payload != task.payload
        else run.previous
        for run in last_runs.values()
    )
    undone = kept.previous if kept and kept.undoes_previous else b""  # hosts that caught up do not know that
    # The two differ after a deploy without -keep.
    ran = max(
        sorted(votes.keys() - {b"", task.payload, undone}),
        key=lambda one: (votes[one], one == desired),
        default=desired,
    )
    remedies = [Remedy(f"Roll back to {release_label(ran)}", task.name, ran, options)] if ran else []
    if desired not in {b"", ran}:
        purpose = f"Or to {release_label(desired)}, which was deployed with -keep"
        remedies.append(Remedy(purpose, task.name, desired, options))
    return remedies


def undo_to_unknown(plan: RolloutPlan) -> Remedy:
    """Return the rollback of a deploy whose hosts cannot say what they ran before."""
    purpose = "Roll back (replace VERSION with a working release)"
    return Remedy(purpose, plan.task.name, b"VERSION", _find_options(plan, None, is_repeat=False))


def repeat_rollback(report: RolloutReport, kept: KeptRelease | None) -> list[Remedy]:
    """Return how to finish a rollback."""
    plan, task, remedies = report.plan, report.plan.task, []
    failed = sum(status.state in FAILURES for status in report.nodes.values())
    purpose, options = "Try again (add -kill if a handler hangs)", _find_options(plan, kept, is_repeat=True)
    if failed > plan.max_failures:
        purpose = "If the version is correct, allow more failures"
    elif ProblemKind.NEEDS_FORCE in report.kinds:
        purpose = "Continue, even if that causes an outage"
    if (budget := max(failed, plan.max_failures)) != default_max_failures(plan):
        options["max_failures"] = budget
    if plan.force or ProblemKind.NEEDS_FORCE in report.kinds:
        options["force"] = True
    if task.keep != bool(kept):
        options["keep"] = task.keep
    is_installed = report.counts.keys() == {RunState.OK}
    if not (is_installed and (report.uncovered or ProblemKind.UNVERIFIED_RELEASE in report.kinds)):
        remedies.append(Remedy(purpose, task.name, task.payload, options))
    if plan.max_failures < failed == report.counts.get(RunState.UNHEALTHY) and failed < len(report.nodes):
        # The bad release may have exhausted a shared database. Then each try would gain only one host.
        purpose = "If no check can pass until most hosts are rolled back"
        remedies.append(Remedy(purpose, task.name, task.payload, {**options, "max_failures": "100%"}))
    if report.uncovered:  # without -rollback, which would inherit the filters that missed them
        options = {"nodes": report.uncovered, **({"drain": task.drain} if task.drain else {})}
        purpose = "Roll back the hosts that the filters missed"
        remedies.append(Remedy(purpose, task.name, task.payload, options, is_rollback=False))
    return remedies


def _find_options(plan: RolloutPlan, kept: KeptRelease | None, *, is_repeat: bool) -> dict[str, Any]:
    """Return the options that a rollback needs for the targets of a plan, beyond what the desired release provides."""
    task, known = plan.task, kept or RolloutOptions()
    given = {"nodes": plan.nodes, "tags": plan.tags, "service": task.service}
    options: dict[str, Any] = {key: value for key, value in given.items() if value}
    if kept is None or kept.is_hotfix:
        options = options or {"nodes": (".*",)}
    elif (plan.nodes, plan.tags, task.service) == (kept.nodes, kept.tags, kept.service):
        options = {}
    if plan.left_out:
        options["skip"] = plan.left_out
    times = {"drain": (task.drain, known.drain)}
    # The gate and the window of a failed deploy may have been an experiment, so those of the desired release win.
    if is_repeat or kept is None:
        times |= {"gate": (task.gate, known.gate), "timeout": (task.timeout, known.timeout)}
        if plan.parallel != known.parallel:
            options["parallel"] = plan.parallel
    for key, (used, inherited) in times.items():
        if used > inherited or (used != inherited and (is_repeat or (key == "gate" and not used))):
            options[key] = float(used)
    return options
