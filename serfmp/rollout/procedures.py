"""What changes a rollout, as procedures for `RolloutDriver`: begin, resume and end; and the dry run.

Only `begin` claims nodes. A participant without a record may have run, and lost or forgotten the record. So a missing
record never lets a node start.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from serfmp.errors import RemoteError, UserError
from serfmp.rollout.cluster import DriverHost
from serfmp.rollout.inquiries import OLD_AGENT, absorb, find, find_forgetful, refresh, refusals
from serfmp.rollout.lookout import LEFT, SETTLE, Lookout
from serfmp.rollout.messages import (
    ACTIVE,
    FAILURES,
    FINISHED,
    VERDICT_OK,
    EndRun,
    RunState,
    ShowRun,
    claims,
    describe_end,
    pack_plan,
    unpack_plan,
)
from serfmp.rollout.progress import RolloutOutcome, RolloutProgress, RolloutStatus
from serfmp.rollout.slot import POLL
from serfmp.rollout.steps import Gather, Procedure, Wait
from serfmp.rollout.texts import grouped, names
from serfmp.rollout.window import RolloutWindow

_HOLDER: Final = re.compile(r"(?s)(holds|still runs) '.*' for rollout ([0-9a-f]{8}); ")
"""The refusal of a node whose name is held. It is read from the text, because nodes of level 0 send nothing else."""


def begin(progress: RolloutProgress, host: DriverHost, *, replace: bool = False, kill: bool = False) -> Procedure[None]:
    """Claim all participants of a new rollout and run it. If one is not ready, end the rollout and start nothing.

    `replace` aborts the rollouts that hold the name, and waits for their handlers unless it may `kill` them.
    """
    progress.is_driving = True
    if (yield from _claim(progress, host, replace=replace, kill=kill)):
        window = yield from _run(progress, host)
        if not window.is_blocked or progress.has_started or progress.observed:
            return
    progress.is_driving = False
    progress.outcome = RolloutOutcome.REFUSED
    yield from end(progress, _absent(progress, host))


def rehearse(progress: RolloutProgress, host: DriverHost, *, replace: bool = False) -> Procedure[None]:
    """Add the problems for which `begin` would be refused, and warnings about targets that cannot say."""
    plan = progress.plan
    tagged = [target for target in plan.targets if target not in progress.untagged]
    gather = Gather([ShowRun(plan.task.id, probe=plan.task.name)], tagged)
    yield gather
    absorb(progress, gather)
    refused = refusals(gather)
    holders = {node: found for node, text in refused.items() if (found := _HOLDER.match(text))}
    for rollout in sorted({found[2] for found in holders.values()}):
        holding = [node for node, found in holders.items() if found[2] == rollout]
        other = None if replace else (yield from _find_holder(progress, rollout, holding))
        is_stale = other is not None and (yield from _is_stale(other, host))
        for node in holding:
            if replace or (is_stale and holders[node][1] == "holds"):
                del refused[node]
    progress.problems += grouped(refused)
    lookout = Lookout(progress)
    lookout.look(host.view(), 0.0)
    # What `replace` takes back into service is not known before.
    if not (replace and holders) and (outage := lookout.find_outage(plan.targets[0], ())):
        progress.problems.append(outage)
    unknown = {node: OLD_AGENT for node, reply in gather.replies.items() if not reply.level}
    unknown |= dict.fromkeys(plan.untagged, "lacks the setting orchestration")
    for text in grouped(unknown):
        progress.warn(f"{text}, and cannot say whether it has the handler")


def resume(progress: RolloutProgress, host: DriverHost) -> Procedure[None]:
    """Continue a rollout. If a participant is not ready, start nothing."""
    plan, view = progress.plan, host.view()
    left = {node for node in plan.targets if view.has_left(node)}
    needed = {progress.recorder(target) for target in plan.targets if target not in progress.skip | left}
    replies = yield from refresh(progress, plan.participants, _absent(progress, host) - needed)
    if progress.ended:
        progress.problems.append("the rollout has ended, so it starts no further nodes")
        yield from end(progress, _absent(progress, host))
        return
    refused = {node: "does not respond" for node in plan.participants if node in needed and node not in replies}
    for node, reply in replies.items():
        if node in needed and (reply.error or not reply.has_plan):
            refused[node] = reply.error or "has no record of this rollout, and may have run"
    forgetful = yield from find_forgetful(replies)
    refused |= dict.fromkeys(forgetful, "may have ended this rollout and forgotten it; start a new one")
    if refused:
        progress.problems += grouped(refused)
        progress.outcome = RolloutOutcome.REFUSED
        return
    if not plan.task.reboot:
        for target in left - progress.skip:
            progress.judge(target, RunState.UNKNOWN, LEFT)
    progress.is_driving = True
    yield from _run(progress, host)


def end(progress: RolloutProgress, absent: Collection[str] = (), *, kill: bool = False) -> Procedure[bool]:
    """End a rollout on all participants. Return whether all have confirmed it. Running handlers go on unless `kill`."""
    plan = progress.plan
    gather = Gather([EndRun(plan.task.id, kill, progress.verdict)], plan.participants, absent=absent)
    yield gather
    absorb(progress, gather)
    remaining = {node: reason for node, reason in refusals(gather).items() if node not in progress.ended}
    progress.problems += [f"the end is not confirmed: {text}" for text in grouped(remaining)]
    return not remaining


def abort(progress: RolloutProgress, absent: Collection[str] = (), *, kill: bool = False) -> Procedure[bool]:
    """Like `end`, but add a problem for each node that cannot stop as it was asked."""
    is_confirmed = yield from end(progress, absent, kill=kill)
    unstopped = {}
    for target, status in progress.stored.items():
        is_running = status.state is RunState.RUNNING
        if status.state not in ACTIVE or (is_running and not kill):
            continue
        if target in progress.untagged:
            if is_running:
                unstopped[target] = "lacks the setting orchestration, so its handler cannot be ended"
        elif progress.levels.get(target) == 0:
            effect = "still starts its handler" if status.state is RunState.DRAINING else f"stays {status.state}"
            unstopped[target] = f"{OLD_AGENT}, which cannot cancel a run: it {effect}"
        elif is_running:
            progress.warn(f"the handler of {target} has got SIGTERM, and gets SIGKILL after its grace period")
    progress.problems += grouped(unstopped)
    return is_confirmed


def _absent(progress: RolloutProgress, host: DriverHost) -> set[str]:
    return host.view().find_absent(progress.plan.participants)


# --- claims -----------------------------------------------------------------------------------------------------------


def _claim(progress: RolloutProgress, host: DriverHost, *, replace: bool, kill: bool) -> Procedure[bool]:
    """Claim all participants, and end the rollouts in the way that are over or replaced. Return whether it worked."""
    plan = progress.plan
    requests, nodes = claims(plan.task.id, pack_plan(plan)), plan.participants
    handled: set[str] = set()
    waits_left = plan.task.timeout / POLL if replace else 0
    while True:
        gather = Gather(requests, nodes)
        yield gather
        absorb(progress, gather)
        refused = refusals(gather)
        holders = {node: found[2] for node, text in refused.items() if (found := _HOLDER.match(text))}
        if not refused or len(holders) < len(refused) or host.is_interrupted or progress.ended:
            break
        nodes = tuple(refused)
        if others := sorted(set(holders.values()) - handled):
            for other in others:
                holding = [node for node in holders if holders[node] == other]
                yield from _clear(progress, other, holding, host, replace=replace, kill=kill)
            handled.update(others)
        elif waits_left > 0:
            waits_left -= 1
            progress.warn(f"waiting for the replaced rollout to finish on {names(nodes)}")
            yield Wait(POLL)
        else:
            break
    progress.problems += grouped(refused)
    if holders and not replace:
        progress.problems.append("to abort the other rollout and run this one, add -replace")
    return not refused


def _clear(
    progress: RolloutProgress, rollout: str, holding: list[str], host: DriverHost, *, replace: bool, kill: bool
) -> Procedure[None]:
    """End the rollout that holds the name on these nodes, if it is to be replaced or has ended elsewhere."""
    other = yield from _find_holder(progress, rollout, holding)
    if other is None:
        return
    absent = _absent(other, host)
    if replace:
        yield from abort(other, absent, kill=kill)
        for text in (*other.problems, *other.warnings):
            progress.warn(f"rollout {rollout}, which is replaced: {text}")
    elif (yield from _is_stale(other, host)):
        yield from end(other, absent)


def _find_holder(progress: RolloutProgress, rollout: str, holding: list[str]) -> Procedure[RolloutProgress | None]:
    try:
        return RolloutProgress(unpack_plan((yield from find(rollout, holding))))
    except (UserError, RemoteError) as error:
        progress.warn(str(error))
        return None


def _is_stale(other: RolloutProgress, host: DriverHost) -> Procedure[bool]:
    """Return whether a rollout that holds a name is over."""
    replies = yield from refresh(other, other.plan.participants, _absent(other, host))
    return bool(other.ended or other.report().status is RolloutStatus.OK or (yield from find_forgetful(replies)))


# --- running ----------------------------------------------------------------------------------------------------------


def _run(progress: RolloutProgress, host: DriverHost) -> Procedure[RolloutWindow]:
    plan = progress.plan
    old = [target for target in plan.targets if progress.levels.get(target) == 0 and target not in progress.untagged]
    if old and plan.task.service:
        progress.warn(f"-service does not limit drain and gate on nodes with an older serfmp: {names(old)}")
    if old and plan.task.restart:
        progress.warn(f"nodes with an older serfmp pass the gate only if the restart upgrades them: {names(old)}")
    drained = host.view().find_drained(plan.targets)
    window = RolloutWindow(progress, host)
    yield window
    if not progress.ended:
        yield from _look_again(progress, host, is_over=_is_over(progress, window))
    progress.is_driving = False
    if progress.ended:
        yield from end(progress, _absent(progress, host))
        if any(progress.stored[target].state is RunState.WAITING for target in _unfinished(progress)):
            progress.problems.append("another command has ended the rollout")
    elif _is_over(progress, window):
        progress.verdict = _find_verdict(progress)
        yield from end(progress, _absent(progress, host))
    yield from _name_drains(progress, host, drained)
    return window


def _name_drains(progress: RolloutProgress, host: DriverHost, drained: Collection[str]) -> Procedure[None]:
    """Warn of the targets that should serve again, and are drained when the tags have had time to arrive.

    These are the successes among those that were `drained` before, and the withdrawn ones. A resume needs their tags.
    """
    freed = [target for target in drained if progress.status(target).state is RunState.OK]
    freed += [target for target, one in progress.stored.items() if one.state is RunState.WAITING and one.version]
    for _ in range(round(SETTLE / POLL)):
        if host.is_interrupted or not host.view().find_drained(freed):
            return
        yield Wait(POLL)
    progress.warn_of_drains(host.view().find_drained(freed))


def _look_again(progress: RolloutProgress, host: DriverHost, *, is_over: bool) -> Procedure[None]:
    """Ask the targets for the last time, and end the lease. At the end, only those with services have news."""
    counted = [target for target in progress.plan.targets if target not in progress.skip]
    watched = [one for one in counted if progress.status(one).state is RunState.OK and progress.stored[one].verified]
    # Another driver may have got further, and a target that is silent is not known to run any more.
    nodes = watched if is_over else sorted(set(map(progress.recorder, counted)) - {""})
    absent = _absent(progress, host).difference(watched)
    replies = yield from refresh(progress, nodes, absent, None if is_over else 0.0)
    for target in set(watched).difference(replies):
        progress.judge(target, RunState.UNKNOWN, "it has passed its gate, but does not respond any more")


def _is_over(progress: RolloutProgress, window: RolloutWindow) -> bool:
    has_failures = any(progress.status(target).state in FAILURES for target in progress.stored)
    return not _unfinished(progress) and (window.is_soaked or has_failures)


def _unfinished(progress: RolloutProgress) -> list[str]:
    waiting = (target for target, status in progress.stored.items() if status.state not in FINISHED)
    return [target for target in waiting if target not in progress.skip and target not in progress.judged]


def _find_verdict(progress: RolloutProgress) -> str:
    """Return what the records of the targets would not show later."""
    for target, status in progress.judged.items():
        return describe_end(f"{target} was {status.state} at the end: {status.detail}")
    return VERDICT_OK if all(status.state is RunState.OK for status in progress.stored.values()) else ""
