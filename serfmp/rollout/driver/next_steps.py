"""What to do next about a rollout, as `serfmp rollout` and the web UI both advise it.

The command lines have no connection flags. `remedies` chooses the rollbacks among them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Final

from serfmp.model.stale_view import REMOVE_FAILED
from serfmp.rollout.cluster import KnownMember
from serfmp.rollout.desired_release import DesiredRelease, DesiredReport
from serfmp.rollout.driver import remedies, status_queries
from serfmp.rollout.driver.remedies import Advice, Remedy, find_hung
from serfmp.rollout.messages import FAILURES, HostState, RunState
from serfmp.rollout.planning import orchestration_members
from serfmp.rollout.progress import ProblemKind, RolloutOutcome, RolloutReport
from serfmp.rollout.steps import Procedure
from serfmp.rollout.texts import skip_caveat
from serfmp.text.quoting import shell_line

Steps = list[tuple[str, str]]
"""Suggestions, as (purpose, command) pairs. The command is empty for a plain statement."""

_SEE_OUTPUT: Final = "See the output"


def advise(report: RolloutReport, *, is_resume: bool = False, skip: Sequence[str] = (), force: bool = False) -> Steps:
    """Suggest commands to inspect, continue or abort a rollout.

    If the user ran `-resume` (`is_resume`), the suggestion to continue keeps their `-skip` and `-force` flags.
    """
    if report.is_driven and report.outcome in {RolloutOutcome.UNFINISHED, RolloutOutcome.OK} and not find_hung(report):
        return []  # it is going well
    plan = report.plan
    failed = [name for name, status in report.nodes.items() if status.state in FAILURES]
    with_output = [name for name in failed if report.nodes[name].code is not None] + find_hung(report)
    advice = []
    if with_output:
        advice.append((_SEE_OUTPUT, f"{_command_for(report, 'show')} -output {shell_line(with_output[0])}"))
    is_unverified = ProblemKind.UNVERIFIED_RELEASE in report.kinds
    if plan.rollback and is_unverified and report.counts.keys() == {RunState.OK} and not report.uncovered:
        # It runs no handler.
        advice.append(("Once that is fixed, confirm the desired release", _command_for(report, "resume")))
    if plan.rollback or report.is_ended or (report.outcome is RolloutOutcome.REFUSED and not is_resume):
        return advice
    skip = skip if is_resume else ()
    blocking = [name for name in failed if name not in skip]
    is_canary = any(name in report.canaries for name in blocking)
    abort = f"Abort, so that another '{plan.task.name}' rollout can start", _command_for(report, "abort")
    is_blocked = ProblemKind.NEEDS_FORCE in report.kinds
    if ProblemKind.NEEDS_FORCE_LEAVE in report.kinds:
        advice.append(("If the failed members are permanently gone, remove them first", REMOVE_FAILED))
    flag = " -force" if is_blocked or (force and is_resume) else ""
    if is_blocked or is_canary or len(blocking) > plan.max_failures or report.outcome is RolloutOutcome.REFUSED:
        purpose = "Continue, even if that causes an outage" if is_blocked else "Continue anyway"
        purpose += skip_caveat(keep=plan.task.keep) if blocking else ""
        return [*advice, abort, (purpose, _command_for(report, "resume", (*skip, *blocking)) + flag)]
    return [*advice, ("Continue", _command_for(report, "resume", skip) + flag), abort]


def advise_catch_up(desired: DesiredReport) -> Steps:
    """Say what to do about hosts that lack the desired release, such as those that wait for a failed host."""
    steps = describe(remedies.advise_catching_up(desired))
    states = {node: standing.state for node, standing in desired.hosts.items()}
    waiting = [node for node, state in states.items() if state is HostState.WAITING]
    if not (waiting and HostState.FAILED in states.values()):
        return steps
    purpose = "Update the waiting hosts without repairing the failed ones first, if the release is good"
    return [*steps, Remedy(purpose, desired.release.name, desired.release.payload, {"nodes": waiting}).advice]


def find_remedies(
    report: RolloutReport, desired: DesiredRelease | None, members: Sequence[KnownMember]
) -> Procedure[Advice]:
    """Suggest how to recover from a rollout, with a placeholder if no host remembers the previous release."""
    if not remedies.needs_remedy(report, desired):
        return Advice()
    plan = report.plan
    found = yield from remedies.find_advice(report, desired, members)
    if found.remedies or desired or plan.rollback:
        return found
    # The targets may be down, or have forgotten what they ran. The very first deploy has nothing to go back to.
    summaries, _ = yield from status_queries.list_all(orchestration_members(members))
    named = [one.task for one in summaries if one.task.name == plan.task.name]
    is_newest = bool(named) and named[-1].id == plan.task.id
    if is_newest and any(task.payload != plan.task.payload for task in named):
        return Advice((remedies.undo_to_unknown(plan),))
    return found


def describe(advice: Advice) -> Steps:
    """Return the result of `find_remedies` as steps. They come before those of `advise`."""
    repair = [(advice.repair, "")] if advice.repair else []
    output = [(_SEE_OUTPUT, advice.output)] if advice.output else []
    return [*repair, *output, *(one.advice for one in advice.remedies)]


def verify_desired(report: RolloutReport, desired: DesiredRelease | None) -> RolloutReport:
    """Mark a successful `-keep` rollout as unfinished if new hosts would still install an older release.

    That happens if the desired release was restored from a backup.
    """
    task = report.plan.task
    if not (task.keep and report.outcome is RolloutOutcome.OK and desired and desired.precedes(task)):
        return report
    problems = (*report.problems, f"new hosts will still install {desired.title}; run the rollout again")
    return dataclasses.replace(report, outcome=RolloutOutcome.UNFINISHED, problems=problems)


def _command_for(report: RolloutReport, mode: str, skip: Sequence[str] = ()) -> str:
    return shell_line("serfmp", "rollout", f"-{mode}", report.plan.task.id, *(f"-skip={name}" for name in skip))
