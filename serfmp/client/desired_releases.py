"""Reads and writes *desired releases*: the releases that hosts should run, set with `serfmp rollout -keep`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from serfmp.client.blocking_client import Client
from serfmp.client.errors import ClientError
from serfmp.model.stale_view import REMOVE_FAILED
from serfmp.model.stats import AgentStats
from serfmp.model.value_status import ValueState, ValueStatus
from serfmp.model.values import RELEASES_PREFIX
from serfmp.rollout.desired_release import DesiredRelease, encode_release, key_of, read_releases
from serfmp.rollout.driver.keep import make_release
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import RolloutPlan, RunState
from serfmp.rollout.progress import ProblemKind
from serfmp.rollout.texts import filter_flags, names
from serfmp.text.quoting import shell_line

WRITE_WAIT: Final = 30.0
"""Maximum seconds to wait for members to confirm a write: long enough for a crashed member to be declared failed."""

QUIET_WAIT: Final = 5.0
"""Seconds to wait silently before telling the operator which members have not yet confirmed a write."""

NO_VALUES: Final = "orchestration is not enabled on this agent; use another agent with -rpc-addr"

_REPLACED: Final = "a concurrent write replaced it"


def find_obstacle(stats: AgentStats) -> str:
    """Return why an agent's key-value store is unreadable, or ""."""
    return stats.values_doubt if stats.has_store else NO_VALUES


def read(client: Client) -> tuple[dict[str, DesiredRelease], list[str]]:
    """Return the releases that hosts should run, by rollout name, and any decoding errors."""
    return read_releases(client.list_values(RELEASES_PREFIX))


def read_known(client: Client) -> dict[str, DesiredRelease]:
    """Return the releases that hosts should run, by rollout name; empty if the store is disabled or unsynced."""
    return {} if find_obstacle(AgentStats(client.stats())) else read(client)[0]


def find(client: Client, name: str) -> DesiredRelease | None:
    """Return the release that hosts should run for the rollout `name`, or None if unknown."""
    return read_known(client).get(name)


def store(
    client: Client, progress: RolloutProgress, now: float, on_wait: Callable[[str], None]
) -> tuple[ProblemKind, str]:
    """Save a rollout's release, so that new and returning hosts install it automatically.

    Return (error kind, error message). The message is empty on success.
    """
    name = progress.plan.task.name
    try:
        release = make_release(progress, read(client)[0].get(name), now)
        succeeded = {node for node in progress.counted if progress.status(node).state is RunState.OK}
        status = _write(client, name, encode_release(release), on_wait, succeeded)
    except ClientError as error:  # it would end the procedure, which a new connection could not continue
        return ProblemKind.NONE, f"{error}; if the problem persists, use another agent with -rpc-addr"
    if status is None:
        return ProblemKind.NONE, _REPLACED
    lacking = [one.node for one in status.members if not one.is_stored and one.state is not ValueState.DOWN]
    # A host with a full disk must not keep a rollout open, unless it is a target of a deploy.
    if lacking and _has_majority(status, succeeded) and (progress.plan.rollback or succeeded.isdisjoint(lacking)):
        risk = "and may give the old one to new hosts if no other member is up"
        progress.findings.warn(f"{names(lacking)} did not confirm the desired release, {risk}; run serfmp doctor there")
        return ProblemKind.NONE, _describe_replacement(status)
    cure = ProblemKind.NEEDS_FORCE_LEAVE if _has_failed(status, status.missing) else ProblemKind.NONE
    return cure, describe_write(status, status.missing)


def delete(client: Client, name: str, on_wait: Callable[[str], None]) -> str:
    """Delete the release saved for the rollout `name`. Return an error message unless the members confirm."""
    status = _write(client, name, None, on_wait, None)
    return _REPLACED if status is None else describe_write(status, status.missing)


def _write(
    client: Client, name: str, value: bytes | None, on_wait: Callable[[str], None], awaited: Collection[str] | None
) -> ValueStatus | None:
    """Store the release that hosts should run for the rollout `name`, or delete it if `value` is None.

    Wait for confirmation from a majority and from the `awaited` members (None means all). `on_wait` receives a message
    if they are slow. Return the replication status, or None if the key was overwritten during the wait.
    """
    key = key_of(name)
    if value is None:
        done = client.delete_value(key, wait_s=QUIET_WAIT)
    else:
        done = client.set_value(key, value, wait_s=QUIET_WAIT)
    status = ValueStatus(done.version, done.members)
    # Failed members are missing only if the agent may be partitioned.
    may_be_partitioned = _has_failed(status, done.missing)
    needs_all = awaited is None or may_be_partitioned or not _has_majority(status, awaited)
    slow = [node for node in done.missing if needs_all or node in (awaited or ())]
    if slow and done.members:
        on_wait(f"waiting up to {WRITE_WAIT:g}s for {names(slow)} to confirm the change to the desired release")
        status = client.value_status(key, wait_s=WRITE_WAIT - QUIET_WAIT, until="stored")
    return status if status.version == done.version else None


def _has_failed(status: ValueStatus, nodes: Collection[str]) -> bool:
    return any(one.state is ValueState.DOWN and one.node in nodes for one in status.members)


def _has_majority(status: ValueStatus, targets: Collection[str]) -> bool:
    """Return whether a majority of the members has acknowledged the key-value write that `status` describes.

    Members in `targets` count only if they stored the write. Other members need only reply, so that a full disk on an
    unrelated host cannot block the rollout.
    """
    present = [one for one in status.members if not one.is_absent]
    reached = [one for one in present if one.is_stored or (one.state is ValueState.LACKING and one.node not in targets)]
    return not status.doubt and any(one.is_stored for one in present) and 2 * len(reached) > len(present)


def describe_write(status: ValueStatus, missing: Sequence[str]) -> str:
    """Return why a write is unconfirmed, with the fix if failed members are the cause; empty if it is confirmed."""
    if missing:
        has_failed = _has_failed(status, missing)
        cure = f"; if members are permanently gone, remove them with {REMOVE_FAILED}" if has_failed else ""
        return f"{names(missing)} did not confirm the write{cure}"
    if status.members and not status.has_majority:
        return "the write was not confirmed by a majority of members"
    return _describe_replacement(status)


def _describe_replacement(status: ValueStatus) -> str:
    if replaced := [one.node for one in status.members if one.state is ValueState.REPLACED]:
        return f"{_REPLACED} on {names(replaced)}"
    return ""


def find_warnings(plan: RolloutPlan, desired: DesiredRelease) -> list[str]:
    """Return warnings about how a new rollout conflicts with the existing desired release of the same name."""
    task = plan.task
    if not task.keep:
        text = (
            f"new hosts will still install the desired release, {desired.title}; to change that, run this rollout "
            "with -keep on all hosts"
        )
        return [text] if task.payload != desired.payload else []
    covers_nodes = not plan.nodes or (desired.nodes and set(desired.nodes) <= set(plan.nodes))
    if plan.renews or (
        covers_nodes and plan.tags.items() <= desired.tags.items() and task.service in {"", desired.service}
    ):
        return []
    new = shell_line(*filter_flags(plan.nodes, plan.tags, task.service))
    old = shell_line(*filter_flags(desired.nodes, desired.tags, desired.service))
    text = (
        f"this rollout replaces the desired release, {desired.title}, so new hosts will not get a release unless they "
        f"match {new}; to restore the previous selection, deploy with -keep and {old or 'no filter'}"
    )
    is_same_service = bool(task.service) and task.service == desired.service
    if not is_same_service:  # tags and node names can select another service, too
        text += ". Each service needs its own rollout name, or -rollback acts on the one that was deployed last"
    return [text]
