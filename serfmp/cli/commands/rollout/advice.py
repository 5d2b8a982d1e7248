"""The commands that `serfmp rollout` suggests after a report. Each can be pasted as it is printed."""

from __future__ import annotations

from collections.abc import Sequence

import click
from click.core import ParameterSource

from serfmp.client import ClientError
from serfmp.client.rollouts import Rollouts
from serfmp.model.doubt import REMOVE_FAILED, WITH_FORCE
from serfmp.rollout.kept import KeptRelease, KeptReport
from serfmp.rollout.messages import FAILURES, HostState, RolloutPlan, RolloutTask, RunState
from serfmp.rollout.planning import RolloutOptions
from serfmp.rollout.progress import RolloutOutcome, RolloutReport
from serfmp.rollout.rollback import default_max_failures, is_hotfix
from serfmp.rollout.texts import UNVERIFIED_RELEASE, filter_flags, release_label, time_span
from serfmp.text.quoting import shell_line

Advice = list[tuple[str, str]]
"""Purposes, each with its command."""


def advise(report: RolloutReport, *, is_resume: bool, skip: Sequence[str], force: bool) -> Advice:
    """Return how to inspect, continue or abort a rollout. `skip` and `force` are the flags of this command."""
    plan = report.plan
    if not plan.participants:
        return []
    failed = [name for name, status in report.nodes.items() if status.state in FAILURES]
    with_output = [name for name in failed if report.nodes[name].code is not None]
    advice = []
    if with_output:
        advice.append(("See the output", f"{command_for(report, 'show')} -output {shell_line(with_output[0])}"))
    if plan.rollback or report.is_ended or (report.outcome is RolloutOutcome.REFUSED and not is_resume):
        return advice
    skip = skip if is_resume else ()
    blocking = [name for name in failed if name not in skip]
    is_canary = any(name in report.canaries for name in blocking)
    abort = f"Abort, so that another '{plan.task.name}' rollout can start", command_for(report, "abort")
    needs_force = _needs_force(report)
    if any(problem.endswith(REMOVE_FAILED) for problem in report.problems):
        advice.append(("If the failed members are permanently gone, remove them first", f"{REMOVE_FAILED}{_address()}"))
    flag = " -force" if needs_force or (force and is_resume) else ""
    tolerated = 0 if plan.task.keep else plan.max_failures  # no release is kept beside a failed node
    if needs_force or is_canary or len(blocking) > tolerated or report.outcome is RolloutOutcome.REFUSED:
        purpose = "Continue, even if that causes an outage" if needs_force else "Continue anyway"
        return [*advice, abort, (purpose, command_for(report, "resume", (*skip, *blocking)) + flag)]
    return [*advice, ("Continue", command_for(report, "resume", skip) + flag), abort]


def advise_rollback(rollouts: Rollouts, report: RolloutReport, kept: KeptRelease | None) -> Advice:
    """Return the rollback after a failed deploy, or how to repeat a rollback. `kept` is the desired release."""
    task = report.plan.task
    is_unfinished = report.outcome is RolloutOutcome.UNFINISHED and report.problems and not report.is_ended
    has_failed = report.outcome is RolloutOutcome.FAILED or is_unfinished
    if report.plan.rollback:
        is_cut_short = report.outcome is RolloutOutcome.INTERRUPTED
        return _advise_repeat(report, kept) if has_failed or is_cut_short else []
    # Patches and upgrades have no release to go back to, and a deploy that has reached no host needs no rollback.
    is_deploy = task.payload and not task.reboot
    is_harmless = all(status.state in {RunState.WAITING, RunState.SKIPPED} for status in report.nodes.values())
    is_installed = all(status.state in {RunState.OK, RunState.SKIPPED} for status in report.nodes.values())
    # If this rollout or a later one has set the desired release, it is nothing to go back to.
    is_superseded = kept and not kept.precedes(task)
    if not (has_failed and is_deploy) or is_harmless or is_installed or is_superseded:
        return []
    try:
        has_values = "values" in rollouts.client.stats()["serf"]
        payload = kept.payload if kept else _find_previous(rollouts, task)
        has_earlier = payload or any(one.task.payload != task.payload for one in rollouts.list(task.name))
    except ClientError:
        return []
    # The very first deploy has nothing to go back to, and advice must never name the version that has just failed.
    if not has_earlier or payload == task.payload or (kept and not payload):
        return []
    purpose = (
        f"Roll back to {release_label(payload)}" if payload else "Roll back (replace VERSION with a working release)"
    )
    flags = ["-rollback" if has_values else "-replace", *_find_flags(report.plan, kept, is_repeat=False)]
    return [_suggest(purpose, task.name, payload or b"VERSION", flags)]


def advise_catch_up(kept: KeptReport) -> Advice:
    """Return how to get past a host that fails to catch up, because serving hosts wait for it."""
    states = {node: standing.state for node, standing in kept.hosts.items()}
    waiting = [node for node, state in states.items() if state is HostState.WAITING]
    if not (waiting and HostState.FAILED in states.values()):
        return []
    flags = ["-rollback", *(f"-node={node}" for node in waiting)]
    purpose = "Update the waiting hosts without repairing the failed ones first"
    return [_suggest(purpose, kept.release.name, kept.release.payload, flags)]


def command_for(report: RolloutReport, mode: str, skip: Sequence[str] = ()) -> str:
    """Return the command with this mode flag for a rollout."""
    words = [f"-{mode}", report.plan.task.id, *(f"-skip={name}" for name in skip)]
    return f"serfmp rollout{_address()} {shell_line(*words)}"


def with_address(text: str) -> str:
    """Return a message in which the suggested rollout commands connect to the same agent as this command."""
    return text.replace("serfmp rollout -", f"serfmp rollout{_address()} -")


def _advise_repeat(report: RolloutReport, kept: KeptRelease | None) -> Advice:
    plan, task, advice = report.plan, report.plan.task, []
    failed = sum(status.state in FAILURES for status in report.nodes.values())
    purpose, flags = "Try again (add -kill if a handler hangs)", _find_flags(plan, kept, is_repeat=True)
    if failed > plan.max_failures:
        purpose = "If the version is correct, allow more failures"
    elif _needs_force(report):
        purpose = "Continue, even if that causes an outage"
    budget = max(failed, plan.max_failures)
    flags += [f"-max-failures={budget}"] if budget != default_max_failures(plan) else []
    flags += ["-force"] if plan.force or _needs_force(report) else []
    flags += [] if task.keep == bool(kept) else ["-keep" if task.keep else "-keep=false"]
    if any(status.state is not RunState.OK for status in report.nodes.values()):
        advice.append(_suggest(purpose, task.name, task.payload, ["-rollback", *flags]))
    elif not report.uncovered:
        is_unverified = any(UNVERIFIED_RELEASE in problem for problem in report.problems)
        resume = "Once that is fixed, confirm the desired release", command_for(report, "resume")  # it runs no handler
        advice.append(resume if is_unverified else _suggest(purpose, task.name, task.payload, ["-rollback", *flags]))
    if report.uncovered:  # without -rollback, which would inherit the filters that missed them
        flags = ["-replace", *(f"-node={node}" for node in report.uncovered)]
        flags += [f"-drain={time_span(task.drain)}"] if task.drain else []
        advice.append(_suggest("Roll back the hosts that the filters missed", task.name, task.payload, flags))
    return advice


def _needs_force(report: RolloutReport) -> bool:
    return any(problem.endswith(WITH_FORCE) for problem in report.problems)


def _find_previous(rollouts: Rollouts, task: RolloutTask) -> bytes:
    """Return the release of the hosts that a failed deploy has not reached; empty unless they agree."""
    others = {run.payload for run in rollouts.last_runs(task.name).values() if run.state is RunState.OK} - {
        task.payload
    }
    return others.pop() if len(others) == 1 else b""


def _find_flags(plan: RolloutPlan, kept: KeptRelease | None, *, is_repeat: bool) -> list[str]:
    """Return the flags that a rollback needs for the targets of a plan, beyond what the desired release provides."""
    task, known = plan.task, kept or RolloutOptions()
    flags = filter_flags(plan.nodes, plan.tags, task.service)
    if kept is None or is_hotfix(kept):
        flags = flags or ["-node=.*"]
    elif flags == filter_flags(kept.nodes, kept.tags, kept.service):
        flags = []
    flags += [f"-skip={node}" for node in plan.left_out]
    times = {"drain": (task.drain, known.drain)}
    # The gate and the window of a failed deploy may have been an experiment, so those of the desired release win.
    if is_repeat or kept is None:
        times |= {"gate": (task.gate, known.gate), "timeout": (task.timeout, known.timeout)}
        flags += [f"-parallel={plan.parallel}"] if plan.parallel != known.parallel else []
    for flag, (used, inherited) in times.items():
        if used > inherited or (used != inherited and (is_repeat or (flag == "gate" and not used))):
            flags.append(f"-{flag}={time_span(used)}")
    return flags


def _suggest(purpose: str, name: str, payload: bytes, flags: Sequence[str]) -> tuple[str, str]:
    text, words = payload.decode(errors="surrogateescape"), [name]
    if text.isprintable():
        words.append(text)
    else:  # such as a signed release, which has several lines
        purpose, flags = f"{purpose} (put the payload in FILE)", [*flags, "-payload-file=FILE"]
    line = [*flags, "--", *words] if any(word.startswith("-") for word in words) else [*words, *flags]
    return purpose, f"serfmp rollout{_address()} {shell_line(*line)}"


def _address() -> str:
    """Return a space and the flag for this command's agent; empty if that has the default address."""
    context = click.get_current_context()
    if context.get_parameter_source("rpc_addr") is ParameterSource.DEFAULT:
        return ""
    return " " + shell_line(f"-rpc-addr={context.params['rpc_addr']}")
