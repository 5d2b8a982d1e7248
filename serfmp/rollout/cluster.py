"""The cluster as the agent of a driver sees it: members, and the instances in their tags. Kept lists play no part."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Protocol

from serfmp.services.instances import ServiceState, read_instances


class Candidate(Protocol):
    """A member of the cluster."""

    @property
    def name(self) -> str:
        """Its name."""

    @property
    def status(self) -> str:
        """One of alive, leaving, left and failed."""

    @property
    def tags(self) -> Mapping[str, str]:
        """Its tags."""


def services_of(member: Candidate) -> dict[str, ServiceState]:
    """Return the state of each service of a member. Those of a member that has left are `unreachable`."""
    status = "alive" if member.status == "alive" else "failed"
    return {one.service: one.state for one in read_instances(member.name, "", status, member.tags)}


class ClusterView:
    """The members at one moment. `doubt` says why the agent may not know them; then nothing follows from the view."""

    def __init__(self, members: Iterable[Candidate], doubt: str = "") -> None:
        self.doubt = doubt
        self.statuses: dict[str, str] = {}
        self._services: dict[str, dict[str, ServiceState]] = {}
        self.instances: defaultdict[str, dict[str, ServiceState]] = defaultdict(dict)
        """By service and node."""
        for member in members:
            self.statuses[member.name] = member.status
            self._services[member.name] = services_of(member)
            for service, state in self._services[member.name].items():
                self.instances[service][member.name] = state

    def services(self, node: str, only: str = "") -> dict[str, ServiceState]:
        """Return the states of all services of a node, or of `only` one."""
        return {name: state for name, state in self._services.get(node, {}).items() if only in {"", name}}

    def find_drained(self, nodes: Iterable[str]) -> dict[str, list[str]]:
        """Return those of the nodes that have drained services, each with these."""
        found = {
            node: [name for name, state in self.services(node).items() if state is ServiceState.DRAINING]
            for node in nodes
        }
        return {node: services for node, services in found.items() if services}

    def has_left(self, node: str) -> bool:
        """Return whether a node has left on purpose, or was removed."""
        return not self.doubt and self.statuses.get(node) not in {"alive", "failed"}

    def find_absent(self, nodes: Iterable[str]) -> set[str]:
        """Return those of the nodes that have left or failed."""
        return set() if self.doubt else {node for node in nodes if self.statuses.get(node) != "alive"}


class DriverHost(Protocol):
    """What a driver needs besides queries."""

    token: int
    """A random number that no other driver has."""
    is_interrupted: bool
    """Whether the operator wants the rollout to stop."""

    def wall_time(self) -> float:
        """Return the seconds since the epoch."""

    def view(self) -> ClusterView:
        """Return the cluster. The driver calls this with each poll, so the host may keep a view for a moment."""
