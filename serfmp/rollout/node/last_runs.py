"""Says what a node last ran, and what it ran before."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Annotated, Final

from msgspec.structs import replace

from serfmp.bound import Bound
from serfmp.rollout.messages import FAILURES, VERDICT_ABORTED, LastRun, RolloutTask, RunState
from serfmp.rollout.node.run_store import RunStore, StoredRun
from serfmp.rollout.releases import has_version

LAST_RUNS_LIMIT: Final[Annotated[int, Bound("the names that ran longest ago are left out")]] = 16
"""Maximum number of rollout names for which the web UI shows the release of one host."""

FALLBACKS: Final = 2
"""Number of a node's latest releases that a remedy may return to after a failed rollback."""


def list_last_runs(store: RunStore, name: str) -> tuple[LastRun, ...]:
    """Return a node's last run of this name, or of each name if it is empty."""
    found: dict[str, LastRun] = {}
    for run in reversed(store.stored.values()):
        task = run.task
        if task and _has_begun(run) and name in {"", task.name} and task.name not in found:
            last = LastRun(task.name, run.id, task.payload, run.state, _is_rejected(run, task))
            found[task.name] = _add_history(last, list(store.find_named(name))) if name else last
    return tuple(found.values())[:LAST_RUNS_LIMIT]


def _add_history(last: LastRun, newest_first: Sequence[StoredRun]) -> LastRun:
    return replace(
        last,
        previous=_find_previous(newest_first, last.payload),
        fallback=b"" if last.state is RunState.OK else _find_fallback(newest_first),
        has_worked=any(
            run.task and has_version(run.task.payload, last.payload) and run.state is RunState.OK
            for run in newest_first
        ),
    )


def _has_begun(run: StoredRun) -> bool:
    return run.state not in {RunState.WAITING, RunState.DRAINING}


def _is_rejected(run: StoredRun, task: RolloutTask) -> bool:
    # Patches and plain commands install no release, and a host that fails to catch up retries with the desired one.
    return task.is_deploy and not task.catches_up and (run.state in FAILURES or _was_aborted(run, task))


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


def _find_fallback(newest_first: Iterable[StoredRun]) -> bytes:
    failed: set[bytes] = set()
    releases: set[bytes] = set()
    was_down = False  # when the next run began
    for run in filter(_has_begun, newest_first):
        if (task := run.task) is None:
            continue
        if run.state is RunState.OK and not _was_aborted(run, task):
            if task.payload not in failed and not was_down:
                return task.payload
            releases.add(task.payload)
            # Going further back would reach a release that was undone, or one that is too old for the data.
            if task.rollback or len(releases) == FALLBACKS:
                break
        failed.add(task.payload)
        was_down = any(map(task.covers, set(run.failing).difference(run.excused)))
    return b""
