"""Members, services and retained values as the monitor bus shows them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec.structs import asdict

from serfmp.model.members import Member
from serfmp.model.questions import Body
from serfmp.process.packing import unpack
from serfmp.services.instances import ENCODED_PREFIX, Instance, read_instances
from serfmp.wire.address import to_text

if TYPE_CHECKING:
    from serfmp.model.values import ValueEntry


def describe_member(member: Member) -> dict[str, Body]:
    """Return a member as monitors see it."""
    return {
        "name": member.name,
        "address": to_text(member.address),
        "port": member.port,
        "tags": member.tags,
        "status": member.status.label,
        "versions": member.versions,
    }


def describe_value(entry: ValueEntry) -> dict[str, Body]:
    """Return a retained value as monitors see it: with its size instead of its content."""
    # `BusMonitor` takes a key `version` in any map for the version of the bus.
    return {"key": entry.key, "value_version": entry.version, "writer": entry.writer, "size": len(entry.value or b"")}


def changed_instances(before: bytes, after: bytes) -> Iterator[dict[str, Body]]:
    """Yield the instances that differ between two encoded results of `describe_member`, which may be empty.

    An instance that is gone has an empty state.
    """
    if ENCODED_PREFIX not in before and ENCODED_PREFIX not in after:
        return
    old, new = _read_instances(before), _read_instances(after)
    for name in sorted(old.keys() | new.keys()):
        if name not in new:
            yield asdict(old[name]) | {"state": ""}
        elif old.get(name) != new[name]:
            yield asdict(new[name]) | {"state": new[name].state.value}


def _read_instances(encoded: bytes) -> dict[str, Instance]:
    if not encoded:
        return {}
    row = unpack(encoded)
    return {found.service: found for found in read_instances(row["name"], row["address"], row["status"], row["tags"])}
