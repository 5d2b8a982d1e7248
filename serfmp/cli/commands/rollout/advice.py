"""The commands that `serfmp rollout` suggests after a report."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from serfmp.client import ClientError
from serfmp.client.advice import as_command, suggest, with_address
from serfmp.client.rollouts import Rollouts
from serfmp.rollout.desired_release import DesiredRelease, DesiredReport
from serfmp.rollout.driver import next_steps, remedies
from serfmp.rollout.driver.remedies import needs_remedy
from serfmp.rollout.progress import ProblemKind, RolloutOutcome, RolloutReport, RolloutStatus

Advice = list[tuple[str, str]]
"""Suggestions, as (purpose, command) pairs. The command is empty for a plain statement."""


def advise(report: RolloutReport, *, is_resume: bool, skip: Sequence[str], force: bool) -> Advice:
    """Suggest commands to inspect, continue or abort a rollout.

    If the user ran `-resume` (`is_resume`), the suggestion to continue keeps their `-skip` and `-force` flags.
    """
    return _with_addresses(next_steps.advise(report, is_resume=is_resume, skip=skip, force=force))


def advise_rollback(rollouts: Rollouts, report: RolloutReport, desired: DesiredRelease | None) -> Advice:
    """Suggest commands to roll back an unfinished deploy, or to finish a rollback.

    Callers should print these first. If the agent cannot be queried, they are based on `desired`, the release last
    deployed with `-keep`.
    """
    try:
        found = rollouts.advice(report)
        if ProblemKind.NAME_HELD in report.kinds:
            unfinished = rollouts.list(report.plan.task.name, unfinished=True)
            stopped = [one.task.id for one in unfinished if one.status is not RolloutStatus.RUNNING]
            found = rollouts.advice(rollouts.show(stopped[-1])) if stopped else found
    except ClientError:
        return advise_without_agent(report, desired)
    return _with_addresses(next_steps.describe(found))


def advise_without_agent(report: RolloutReport, desired: DesiredRelease | None) -> Advice:
    """Suggest rollback commands without querying an agent. `desired` is the release last deployed with `-keep`."""
    if not needs_remedy(report, desired) or report.outcome is RolloutOutcome.REFUSED:
        return []
    if report.plan.rollback:  # only the hosts know whether its version works
        return [("To see how to go on", command_for(report, "show"))]
    return _with_addresses([one.advice for one in remedies.undo(report.plan, desired, {})])


def advise_catch_up(desired: DesiredReport) -> Advice:
    """Say what to do about hosts that lack the desired release."""
    return _with_addresses(next_steps.advise_catch_up(desired))


def command_for(report: RolloutReport, mode: str, skip: Sequence[str] = ()) -> str:
    """Return the command line `serfmp rollout -MODE ID` for a rollout, where `mode` is, for example, `resume`."""
    return suggest("rollout", f"-{mode}", report.plan.task.id, *(f"-skip={name}" for name in skip))


def describe_lines(advice: Iterable[tuple[str, str]]) -> list[str]:
    """Format (purpose, command) pairs as lines, without duplicates."""
    return [
        f"{purpose}: {as_command(command)}" if command else f"{purpose}." for purpose, command in dict.fromkeys(advice)
    ]


def _with_addresses(advice: Advice) -> Advice:
    return [(purpose, command and with_address(command, 1)) for purpose, command in advice]
