"""Reports which release each host is running, judging by the host's most recent deploy."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from serfmp.rollout.messages import LastRun, Reply, RunState
from serfmp.rollout.texts import release_label


def find_last_runs(name: str, replies: Mapping[str, Reply]) -> dict[str, LastRun]:
    """Return each node's last reported run of the rollout `name`, sorted by node."""
    return {node: run for node in sorted(replies) for run in replies[node].last_runs if run.name == name}


def describe_run(run: LastRun) -> str:
    """Return a label for a host's release, such as `v2`, with any state other than `ok` added: `v2 (running)`."""
    label = release_label(run.payload) or "no payload"
    return label if run.state is RunState.OK else f"{label} ({run.state})"


def group_by_release(runs: Mapping[str, LastRun]) -> list[tuple[LastRun, list[str]]]:
    """Group nodes by their run's payload and state. Return (sample run, nodes) pairs, largest group first."""
    groups: defaultdict[tuple[bytes, RunState], list[str]] = defaultdict(list)
    for node, run in runs.items():
        groups[run.payload, run.state].append(node)
    return [(runs[nodes[0]], nodes) for nodes in sorted(groups.values(), key=len, reverse=True)]
