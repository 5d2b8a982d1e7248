"""The operations of `serfmp value` that change values or verify a change. Each returns the exit code."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from serfmp.cli.connection import explained
from serfmp.cli.output import complain, say, show
from serfmp.cli.value_verdicts import explain, is_verified, member_maps, print_status, summary
from serfmp.model.owned_tags import has_orchestration
from serfmp.model.value_status import Goal, MemberValue, ValueState, ValueStatus
from serfmp.model.values import CLOCK_TOLERANCE, describe_lead
from serfmp.plurals import counted

if TYPE_CHECKING:
    from serfmp.cli.output import Plain
    from serfmp.client import Client, ValueWrite


class Wait(NamedTuple):
    """What `-wait` or `-wait-applied` asks for."""

    seconds: float = 0.0
    """0 without these flags."""
    goal: Goal = Goal.STORED


def change(client: Client, key: str, value: bytes | None, wait: Wait, form: str) -> int:
    """Set a value, or delete it for None."""
    applied = wait.goal is Goal.APPLIED
    with explained(f"Error {'deleting' if value is None else 'setting'} {key}"):
        if value is None:
            if "values_doubt" not in client.stats()["serf"] and client.get_value(key) is None:
                complain(f"Warning: the agent has no value {key}")  # other members may have one
            done = client.delete_value(key, wait_s=wait.seconds, applied=applied)
        else:
            done = client.set_value(key, value, wait_s=wait.seconds, applied=applied)
        members = done.members or tuple(_reconstruct(client, done) if wait.seconds else ())
    status = ValueStatus(done.version, members)
    if form == "text":
        text = f"Deleted {key}" if value is None else f"Set {key} ({counted(len(value), 'byte')})"
        say(f"{text} {summary(status, wait.goal)}" if wait.seconds else text)
    else:
        row: dict[str, Plain] = {"key": key, "version": done.version, "missing": done.missing if wait.seconds else None}
        row["lacking"] = status.lacking if wait.seconds else None
        fields = row | {"members": member_maps(status) if wait.seconds else None}
        show(form, fields, tuple(row), [tuple(row.values())], [fields])
    if (lead := done.version - int(time.time() * 1000)) > CLOCK_TOLERANCE:
        complain(f"Warning: the version is {describe_lead(lead)}; check the clocks of the hosts that write {key}")
    if not wait.seconds:
        return 0
    explain(status, wait.goal)
    return 0 if is_verified(status, wait.goal) else 1


def _reconstruct(client: Client, done: ValueWrite) -> Iterator[MemberValue]:
    """Yield the members for the answer of an agent of version 0.2.0, which names only those that are missing."""
    for member in sorted(client.members(), key=lambda member: member.name):
        if not has_orchestration(member.tags) or member.status == "left":
            continue
        if member.status == "failed":
            yield MemberValue(member.name, False, ValueState.DOWN, "the member has failed")
        elif member.name in done.missing:
            yield MemberValue(member.name, False, ValueState.UNKNOWN, "no answer")
        else:
            yield MemberValue(member.name, True, ValueState.UNKNOWN, "the agent's version of serfmp cannot say")


def status(client: Client, key: str, wait: Wait, form: str) -> int:
    """Print where the agent's version of a key is stored and applied."""
    with explained(f"Error getting the status of {key}"):
        found = client.value_status(key, wait_s=wait.seconds, until=wait.goal.value)
        entry = None if found.doubt else client.get_value(key)
    origin = {"writer": "", "by": ""}
    if entry is not None and entry.version == found.version:
        origin = {"writer": entry.writer, "by": entry.by}
    print_status(key, found, origin, form)
    return 0 if is_verified(found, Goal.STORED if wait.goal is Goal.STORED else Goal.APPLIED) else 1
