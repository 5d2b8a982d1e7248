"""Finds the services without a passing instance, for the verdicts of `doctor` and the web UI.

A member that has left offers no instance, but its last tags show what it offered. Stopping a service's last agent looks
the same whether intended or not. So it counts as an outage until the operator prunes the departed members, or the agent
forgets them (`tombstone_timeout`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import msgspec

from serfmp.model.services.instances import ServiceState, read_instances


class Outage(msgspec.Struct, frozen=True):
    """A service without a passing instance."""

    service: str
    left: tuple[str, ...]
    """If the service has no instance at all: the sorted names of the members that offered it and have left."""


def services_before_leave(status: str, tags: Mapping[str, str], record: bytes = b"") -> list[str]:
    """Return the services that a leaving or departed member offered. `status` is a name such as `left`."""
    if status not in {"leaving", "left"}:
        return []
    return sorted({instance.service for instance in read_instances("", "", "alive", tags, record)})


def find_outages(states: Mapping[str, Iterable[ServiceState]], departed: Mapping[str, Collection[str]]) -> list[Outage]:
    """Return the services that have no usable instance, sorted by name.

    `states` maps services to their instances' states. `departed` maps members that left to the services they offered.
    """
    left: dict[str, list[str]] = {}
    for service, found in states.items():
        if not any(state.is_usable for state in found):
            left[service] = []
    for node, services in departed.items():
        for service in services:
            if service not in states:
                left.setdefault(service, []).append(node)
    return [Outage(service, tuple(sorted(nodes))) for service, nodes in sorted(left.items())]
