"""Says which release runs where, from the last run of each host."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Annotated, Final

from serfmp.bound import Bound
from serfmp.rollout.messages import FAILURES, VERDICT_ABORTED, LastRun, Reply, RolloutTask, RunState
from serfmp.rollout.run_store import RunStore, StoredRun
from serfmp.rollout.texts import release_label

LAST_RUNS_LIMIT: Final[Annotated[int, Bound("the names that ran longest ago are left out")]] = 16
"""Maximum number of rollout names for which the web UI shows the release of one host."""


def list_last_runs(store: RunStore, name: str) -> tuple[LastRun, ...]:
    """Return a node's last run of this name, or of each name if it is empty."""
    found: dict[str, LastRun] = {}
    for run in reversed(store.stored.values()):
        task = run.task
        has_begun = run.state not in {RunState.WAITING, RunState.DRAINING}
        if task and has_begun and name in {"", task.name} and task.name not in found:
            previous = _find_previous(store.find_named(name), task.payload) if name else b""
            found[task.name] = LastRun(task.name, run.id, task.payload, run.state, _is_rejected(run, task), previous)
    return tuple(found.values())[:LAST_RUNS_LIMIT]


def _is_rejected(run: StoredRun, task: RolloutTask) -> bool:
    # Patches and plain commands install no release, and a host that fails to catch up retries with the desired one.
    is_deploy = task.payload and (task.keep or task.service or task.drain) and not (task.reboot or task.catches_up)
    return bool(is_deploy) and (run.state in FAILURES or _was_aborted(run, task))


def _was_aborted(run: StoredRun, task: RolloutTask) -> bool:
    return run.verdict == VERDICT_ABORTED and not task.rollback  # each repetition of a rollback aborts the last one


def _find_previous(newest_first: Iterable[StoredRun], payload: bytes) -> bytes:
    for run in newest_first:
        if run.task and run.state is RunState.OK and not _was_aborted(run, run.task):
            if run.task.payload != payload:
                return run.task.payload
            if run.task.rollback:
                break
    return b""


def find_last_runs(name: str, replies: Mapping[str, Reply]) -> dict[str, LastRun]:
    """Return the last run of a name on each node that has reported one, in the order of the nodes' names."""
    return {node: run for node in sorted(replies) for run in replies[node].last_runs if run.name == name}


def describe_run(run: LastRun) -> str:
    """Return the release of a host. Unless its run is `ok`, the host may have only a part of it."""
    label = release_label(run.payload) or "no payload"
    return label if run.state is RunState.OK else f"{label} ({run.state})"


def group_by_release(runs: Mapping[str, LastRun]) -> list[tuple[LastRun, list[str]]]:
    """Return a run for each payload and state, with the nodes that have them. The largest group comes first."""
    groups: defaultdict[tuple[bytes, RunState], list[str]] = defaultdict(list)
    for node, run in runs.items():
        groups[run.payload, run.state].append(node)
    return [(runs[nodes[0]], nodes) for nodes in sorted(groups.values(), key=len, reverse=True)]
