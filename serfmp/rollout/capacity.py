"""Says whether a host may be taken out of service: not while it has the last passing instance of a service."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from serfmp.model.services.instances import ServiceState
from serfmp.rollout.cluster import ClusterView


class Outage(NamedTuple):
    """A service that would go down, and the `others` that have an instance of it."""

    service: str
    others: list[str]
    is_certain: bool


def find_serving(view: ClusterView, service: str) -> set[str]:
    """Return the hosts on which a service passes."""
    return {node for node, state in view.instances[service].items() if state is ServiceState.PASSING}


def find_outage(
    view: ClusterView,
    host: str,
    services: Iterable[str],
    *,
    unavailable: Collection[str] = (),
    doubtful: Collection[str] = (),
    returning: Collection[str] = (),
) -> Outage | None:
    """Return the outage that taking these services away from a host would cause; None if it may be done.

    A driver knows more than the view: `unavailable` hosts do not serve, `doubtful` ones may not, and `returning` ones
    do. A service with a single instance has no outage, because it could never be deployed otherwise.
    """
    for service in services:
        others = [node for node in view.instances[service] if node != host]
        serving = find_serving(view, service).difference(unavailable).union(returning).intersection(others)
        if others and serving.issubset(doubtful):
            return Outage(service, others, is_certain=not serving)
    return None
