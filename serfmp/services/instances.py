"""Services as they appear in the tags of members.

A member offers the service `web` on port 8080 with the tag `svc.web=8080`. Only a plain port number means that the
instance is usable. serfmp writes `8080:down` otherwise, and reads any other suffix in the same way. The tag `drain`
says why instances are down; it does not make a plain port unusable, so that `serf members -tag` finds the same set.

Any member can set any tag. A tag with an invalid name or port is no instance, and `invalid_tags` says why.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from serfmp.model.members import Member
from serfmp.wire.address import to_text

TAG_PREFIX: Final = "svc."
ENCODED_PREFIX: Final = TAG_PREFIX.encode()
"""Encoded tags without these bytes have no service, and need not be decoded."""
DOWN_SUFFIX: Final = ":down"
DRAINED_SUFFIX: Final = ":out"
"""Marks an instance that is drained alone. It is no longer than `DOWN_SUFFIX`, for which room is reserved."""
DRAIN_TAG: Final = "drain"
KEPT_STATUS: Final = "kept"
"""Status under which RPC lists a remembered member whose instances are in an answer (`serfmp.services.answers`)."""
NAME_RULE: Final = "1 to 63 lower-case letters, digits and hyphens, with no hyphen at either end"
"""The rule of `is_service_name`, for error messages."""

_NAME: Final = r"(?!-)[a-z0-9-]{1,63}(?<!-)"
_DIGITS: Final = "0123456789"


class ServiceState(StrEnum):
    """State of an instance. Only passing instances are in DNS answers."""

    PASSING = "passing"
    FAILING = "failing"
    DRAINING = "draining"
    UNREACHABLE = "unreachable"
    """The member has failed, so its last tag says nothing about the service."""


class Instance(msgspec.Struct, frozen=True, gc=False):
    """A service on one member."""

    service: str
    node: str
    address: str
    """IP address of the member."""
    port: int
    state: ServiceState


def is_service_name(name: str) -> bool:
    """Return whether a name is one lower-case DNS label."""
    return re.fullmatch(_NAME, name) is not None


def service_tag(name: str, port: int, *, is_up: bool) -> tuple[str, str]:
    """Return key and value of the tag that announces a service."""
    return TAG_PREFIX + name, f"{port}{'' if is_up else DOWN_SUFFIX}"


def read_instances(node: str, address: str, status: str, tags: Mapping[str, str]) -> list[Instance]:
    """Return the instances of a member, sorted by service.

    `status` is the label, such as `alive`. A member that is leaving or has left offers no service.
    """
    if status not in {"alive", "failed", KEPT_STATUS}:
        return []
    instances = []
    for key in sorted(key for key in tags if key.startswith(TAG_PREFIX)):
        name = key.removeprefix(TAG_PREFIX)
        port, suffix = _split_port(tags[key])
        if not port or not is_service_name(name):
            continue
        if status == "failed":
            state = ServiceState.UNREACHABLE
        elif not suffix:
            state = ServiceState.PASSING
        elif DRAIN_TAG in tags or suffix == DRAINED_SUFFIX:
            state = ServiceState.DRAINING
        else:
            state = ServiceState.FAILING
        instances.append(Instance(name, node, address, port, state))
    return instances


def instances_of(member: Member) -> list[Instance]:
    """Return the instances of a row of the member table."""
    return read_instances(member.name, to_text(member.address), member.status.label, member.tags)


def invalid_tags(tags: Mapping[str, str]) -> dict[str, str]:
    """Return the keys of the `svc.` tags that `read_instances` ignores, each with the reason."""
    reasons = {}
    for key, value in tags.items():
        if not key.startswith(TAG_PREFIX):
            continue
        if not is_service_name(key.removeprefix(TAG_PREFIX)):
            reasons[key] = f"the name of a service has {NAME_RULE}"
        elif not _split_port(value)[0]:
            reasons[key] = f"{value!r} does not begin with a port from 1 to 65535"
    return reasons


def ordinary_tags(tags: Mapping[str, str]) -> dict[str, str]:
    """Return the tags that describe the node itself: all but those of services and `drain`."""
    return {key: value for key, value in tags.items() if not key.startswith(TAG_PREFIX) and key != DRAIN_TAG}


def _split_port(value: str) -> tuple[int, str]:
    """Return the port at the beginning of a tag's value, or 0 if there is no valid one, and the rest."""
    suffix = value.lstrip(_DIGITS)
    digits = value[: len(value) - len(suffix)]
    port = int(digits) if 0 < len(digits) <= 5 else 0
    return port if port <= 65535 else 0, suffix
