"""The cluster as the agent of a driver sees it: members, and their instances. Kept lists play no part."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple, Protocol

from serfmp.services.instances import ServiceState, read_instances, states_by_service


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

    @property
    def record(self) -> bytes:
        """The agent's copy of its record of services; empty without one."""


class KnownMember(NamedTuple):
    """A `Candidate` from an agent's answer."""

    name: str
    status: str
    tags: Mapping[str, str]
    record: bytes = b""


def services_of(member: Candidate) -> dict[str, ServiceState]:
    """Return the state of each service of a member. Those of a member that has left are `unreachable`."""
    return {service: _combine(states) for service, states in _read_states(member).items()}


def _read_states(member: Candidate) -> dict[str, list[ServiceState]]:
    status = "alive" if member.status == "alive" else "failed"
    return states_by_service(read_instances(member.name, "", status, member.tags, member.record))


def _combine(states: list[ServiceState]) -> ServiceState:
    """Return the state of a service on a node. It passes while any instance is usable, also with a warning."""
    if any(state.is_usable for state in states):
        return ServiceState.PASSING
    return ServiceState.FAILING if ServiceState.FAILING in states else states[0]


class ClusterView:
    """The members at one moment. `doubt` says why the agent may not know them; then nothing follows from the view."""

    def __init__(self, members: Iterable[Candidate], doubt: str = "") -> None:
        self.doubt = doubt
        self.statuses: dict[str, str] = {}
        self._services: dict[str, dict[str, ServiceState]] = {}
        self._states: dict[str, dict[str, list[ServiceState]]] = {}
        self.instances: defaultdict[str, dict[str, ServiceState]] = defaultdict(dict)
        """By service and node."""
        for member in members:
            self.statuses[member.name] = member.status
            states = self._states[member.name] = _read_states(member)
            self._services[member.name] = {service: _combine(found) for service, found in states.items()}
            for service, state in self._services[member.name].items():
                self.instances[service][member.name] = state

    def services(self, node: str, only: str = "") -> dict[str, ServiceState]:
        """Return the states of all services of a node, or of `only` one."""
        return {name: state for name, state in self._services.get(node, {}).items() if only in {"", name}}

    def count_instances(self, node: str, service: str) -> tuple[int, int]:
        """Return how many instances of a service on a node are not failing, and how many it has."""
        states = self._states.get(node, {}).get(service, [])
        return len(states) - states.count(ServiceState.FAILING), len(states)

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
