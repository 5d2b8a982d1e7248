"""What `serfmp rollout` does, as procedures for `RolloutDriver`: begin, resume, find, abort and list.

A run begins only after all participants have confirmed the claim. So once any target has started, a participant without
a record has lost it, or has been skipped, and may have run. It is never claimed again.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from serfmp.errors import UserError
from serfmp.rollout.messages import (
    FINISHED,
    Detail,
    EndRun,
    ListRuns,
    Reply,
    RunEntry,
    RunState,
    ShowRun,
    claims,
    pack_plan,
)
from serfmp.rollout.progress import RolloutOutcome, RolloutProgress, RolloutSummary
from serfmp.rollout.steps import Gather, Procedure
from serfmp.rollout.window import DriverHost, RolloutWindow

NAMES_SHOWN: Final = 8
"""Maximum number of nodes that one problem names."""

PLAN_SOURCES: Final = 3
"""Maximum number of nodes that are asked for the plan, one after another."""


def begin(progress: RolloutProgress, host: DriverHost) -> Procedure[None]:
    """Claim all participants of a new rollout and run it. If one is not ready, end the rollout and start nothing."""
    plan = progress.plan
    if (yield from _claim(progress, pack_plan(plan), plan.participants)):
        yield from _run(progress, host)
    else:
        progress.outcome = RolloutOutcome.REFUSED
        yield from end(progress)


def resume(progress: RolloutProgress, packed: bytes, host: DriverHost) -> Procedure[None]:
    """Continue a rollout. If a participant is not ready, start nothing."""
    plan = progress.plan
    needed = {progress.recorder(target) for target in plan.targets if target not in progress.skip}
    replies = yield from refresh(progress, plan.participants)
    if progress.ended:
        progress.problems.append("the rollout has ended, so it starts no further nodes")
        yield from end(progress)
        return
    refusals = {node: "does not respond" for node in plan.participants if node in needed and node not in replies}
    refusals |= {node: reply.error for node, reply in replies.items() if node in needed and reply.error}
    unclaimed = [node for node, reply in replies.items() if node in needed and not (reply.has_plan or reply.error)]
    if _has_started(progress):
        refusals |= dict.fromkeys(unclaimed, "has no record of this rollout, and may have run")
    progress.problems += _grouped(refusals)
    if refusals or not (yield from _claim(progress, packed, unclaimed)):
        progress.outcome = RolloutOutcome.REFUSED
    else:
        yield from _run(progress, host)


def find(rollout: str, members: Collection[str]) -> Procedure[bytes]:
    """Return the compressed plan of a rollout from one of these tagged members. Raise `UserError` if none has it."""
    asked: set[str] = set()
    silent = ""
    for _ in range(PLAN_SOURCES):
        others = [node for node in members if node not in asked]
        survey = Gather([ShowRun(rollout)], others, is_enough=lambda reply: reply.has_plan)
        yield survey
        source = next((node for node, reply in survey.replies.items() if reply.has_plan), None)
        if source is None:
            silent = f" ({names(survey.silent)} did not respond)" if survey.silent else ""
            break
        fetch = Gather([ShowRun(rollout, Detail.PLAN)], [source])
        yield fetch
        if packed := fetch.replies.get(source, Reply()).data:
            return packed
        asked.add(source)
    if asked:
        raise UserError(
            f"The plan of rollout {rollout} did not arrive from {names(asked)}; it may need TCP to this node"
        )
    raise UserError(f"No node has a record of rollout {rollout}{silent}; serfmp rollout -list shows all")


def refresh(progress: RolloutProgress, nodes: Iterable[str]) -> Procedure[dict[str, Reply]]:
    """Ask participants for their state, and return their replies."""
    gather = Gather([ShowRun(progress.plan.task.id, Detail.MARKS)], nodes)
    yield gather
    _absorb(progress, gather)
    return gather.replies


def end(progress: RolloutProgress) -> Procedure[bool]:
    """End a rollout on all participants. Return whether all have confirmed it. Running handlers continue."""
    rollout = progress.plan.task.id
    gather = Gather([EndRun(rollout)], progress.plan.participants)
    yield gather
    _absorb(progress, gather)
    remaining = [node for node in progress.plan.participants if node not in progress.ended]
    if remaining:
        progress.problems.append(
            f"{names(remaining)} did not confirm the end, and may refuse the next rollout until: "
            f"serfmp rollout -abort {rollout}"
        )
    return not remaining


def read_output(progress: RolloutProgress, target: str) -> Procedure[bytes]:
    """Return the end of a target's output; of an untagged target only the last line. Raise `UserError`."""
    recorder = progress.recorder(target)
    detail = Detail.OUTPUT if recorder == target else Detail.MARKS
    gather = Gather([ShowRun(progress.plan.task.id, detail)], [recorder])
    yield gather
    reply = gather.replies.get(recorder)
    if reply is None or not reply.has_plan:
        raise UserError(f"{recorder} {'does not respond' if reply is None else 'has no record of this rollout'}")
    progress.absorb(recorder, reply)
    status = progress.stored[target]
    if status.state not in FINISHED and status.state is not RunState.CHECKING:
        raise UserError(f"{target} is {status.state}; its output is stored when its handler has ended")
    return reply.data if recorder == target else f"{status.detail}\n".encode(errors="surrogateescape")


def list_all(members: Collection[str]) -> Procedure[tuple[list[RolloutSummary], list[str]]]:
    """Return the rollouts that these tagged members remember, the oldest first, and the problems with members."""
    gather = Gather([ListRuns()], members)
    yield gather
    found: defaultdict[str, dict[str, RunEntry]] = defaultdict(dict)
    for node, reply in sorted(gather.replies.items()):
        for entry in reply.entries:
            found[entry.task.id][node] = entry
    summaries = [
        RolloutSummary(
            next(iter(entries.values())).task,
            dict(sum((Counter(entry.counts) for entry in entries.values()), Counter[RunState]())),
            tuple(node for node, entry in entries.items() if not entry.is_ended),
        )
        for entries in found.values()
    ]
    return sorted(summaries, key=lambda summary: summary.task.created), _grouped(_refusals(gather))


def names(nodes: Iterable[str]) -> str:
    """Return names for a message, such as `a, b and 20 more`."""
    ordered = sorted(nodes)
    more = f" and {len(ordered) - NAMES_SHOWN} more" if len(ordered) > NAMES_SHOWN else ""
    return ", ".join(ordered[:NAMES_SHOWN]) + more


def _claim(progress: RolloutProgress, packed: bytes, nodes: Iterable[str]) -> Procedure[bool]:
    gather = Gather(claims(progress.plan.task.id, packed), nodes)
    yield gather
    _absorb(progress, gather)
    refusals = _refusals(gather)
    progress.problems += _grouped(refusals)
    return not refusals


def _run(progress: RolloutProgress, host: DriverHost) -> Procedure[None]:
    yield RolloutWindow(progress, host)
    unfinished = [target for target, status in progress.stored.items() if status.state not in FINISHED]
    if not progress.ended and not progress.skip.issuperset(unfinished):
        # Another driver may have got further, and a target that is silent is not known to run any more.
        yield from refresh(progress, sorted({progress.recorder(target) for target in unfinished} - {""}))
        unfinished = [target for target in unfinished if progress.stored[target].state not in FINISHED]
    if progress.skip.issuperset(unfinished):
        yield from end(progress)
    elif progress.ended:
        yield from end(progress)
        if any(progress.stored[target].state is RunState.WAITING for target in unfinished):
            progress.problems.append("another command has ended the rollout")


def _has_started(progress: RolloutProgress) -> bool:
    return any(status.version for status in progress.stored.values())


def _absorb(progress: RolloutProgress, gather: Gather) -> None:
    for node, reply in gather.replies.items():
        progress.absorb(node, reply)
    progress.silent.update(gather.silent)
    if _has_started(progress):
        progress.silent |= {node for node, reply in gather.replies.items() if not reply.has_plan}


def _refusals(gather: Gather) -> dict[str, str]:
    errors = {node: reply.error for node, reply in gather.replies.items() if reply.error}
    return errors | gather.silent


def _grouped(refusals: Mapping[str, str]) -> list[str]:
    """Return one problem for each different refusal."""
    nodes: defaultdict[str, list[str]] = defaultdict(list)
    for node, refusal in refusals.items():
        nodes[refusal].append(node)
    return sorted(
        f"{names(group)} {refusal}" if len(group) == 1 else f"each of {names(group)} {refusal}"
        for refusal, group in nodes.items()
    )
