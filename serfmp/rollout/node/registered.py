"""Checks that a node's registered service instances become healthy after a deploy, and that they stay healthy.

A deploy may register a new instance ID while the old one lingers until it is deregistered automatically. So instances
are compared by count: a service needs as many healthy instances as before the deploy, and at least one. An old
critical instance is then a harmless *leftover*, which gets no traffic.

Like a drain, maintenance mode says nothing about health, and is ignored.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping

import msgspec

from serfmp.text.plurals import counted


class InstanceHealth(msgspec.Struct, frozen=True):
    """The health of a service instance registered on this node."""

    service: str
    id: str
    failure: str = ""
    """Why the instance is critical; empty if it is not."""
    unverified: str = ""
    """Why the instance has not been confirmed healthy since the deploy. Empty once confirmed."""
    is_configured: bool = False
    """Whether the instance comes from a service with a `ttl` check in the agent's configuration."""


def count_healthy(instances: Iterable[InstanceHealth]) -> dict[str, int]:
    """Return the number of instances that are not critical, by service."""
    return dict(Counter(one.service for one in instances if not one.failure))


def find_shortages(instances: Iterable[InstanceHealth], before: Mapping[str, int]) -> dict[str, str]:
    """Return the services with too few healthy instances, each with the reason. `before` is from `count_healthy`."""
    by_service: defaultdict[str, list[InstanceHealth]] = defaultdict(list)
    for one in instances:
        by_service[one.service].append(one)
    reasons = {}
    for service, found in by_service.items():
        failures = [f"{one.id}: {one.failure}" for one in found if one.failure]
        healthy, needed = len(found) - len(failures), before.get(service, 1)
        if healthy < needed:
            reasons[service] = failures[0] if failures else f"it has {counted(healthy, 'instance')}, down from {needed}"
    return reasons


def find_obstacles(
    instances: Collection[InstanceHealth], before: Mapping[str, int], former_ids: Collection[str]
) -> dict[str, str]:
    """Return the services that are not yet healthy after a deploy, with reasons.

    `before` holds the pre-deploy counts of healthy instances, and `former_ids` the pre-deploy instance IDs.
    """
    reasons: dict[str, str] = {}
    for one in instances:
        is_leftover = bool(one.failure) and one.id in former_ids
        # An old instance that is not critical yet may be dead, and would get traffic at the end of the drain.
        if not is_leftover and (reason := one.failure or one.unverified):
            reasons.setdefault(one.service, f"{one.id}: {reason}")
    return find_shortages(instances, before) | reasons
