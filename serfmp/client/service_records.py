"""The answers about services."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from serfmp.client.errors import AgentError
from serfmp.client.members import Member
from serfmp.client.records import Rows, make_all
from serfmp.model.check_status import Causes, CheckStatus
from serfmp.model.owned_tags import Drain
from serfmp.model.rpc_commands import CHECK, DRAIN
from serfmp.services.instances import NAME_RULE, TAG_PREFIX, Instance, ServiceState, is_service_name, read_instances

__all__ = ["CheckStatus", "Drain", "Instance", "ServiceReport", "ServiceState"]


@dataclass(frozen=True, slots=True)
class ServiceReport:
    """The instances of the cluster, and why those of the agent's node have their states."""

    node: str
    """Name of the agent's node."""
    instances: tuple[Instance, ...]
    checks: tuple[CheckStatus, ...]
    """The last results of the node's checks. Services without a check have none."""
    drains: tuple[Drain, ...]
    """The drains of the node: an operator's, a rollout's, or both."""
    checks_error: str = ""
    """Why `checks` is empty although the node has checks."""
    doubt: str = ""
    """Why the agent may not know all instances; empty if it is sure. Then no instance does not mean that none runs."""
    kept: tuple[str, ...] = ()
    """The services whose instances are, in part or all, those of their last list."""


def tag_filter(name: str) -> dict[str, str]:
    """Return the filter for the members that offer a service; for no name, that for all members."""
    if name and not is_service_name(name):
        raise AgentError(f"invalid service name {name!r}: a name has {NAME_RULE}")
    return {TAG_PREFIX + name: "(?s).+"} if name else {}


def find_instances(members: Iterable[Member], name: str = "", *, passing: bool = False) -> tuple[Instance, ...]:
    """Return the instances that the tags of these members announce, sorted by service and node.

    A later row of a member, such as one with the status `kept`, replaces its instances of the same services.
    """
    found = {
        (instance.service, instance.node): instance
        for member in members
        for instance in read_instances(member.name, member.address, member.status, member.tags)
        if name in {"", instance.service}
    }
    return tuple(found[key] for key in sorted(found) if found[key].state is ServiceState.PASSING or not passing)


def make_service_report(
    checks: Rows,
    checks_error: str,
    drains: Rows,
    node: str,
    doubt: str,
    kept: tuple[str, ...],
    rows: Sequence[tuple[str, str, int, str, str]],
    _causes: Rows,
) -> ServiceReport:
    """Return the answer to `services`."""
    instances = tuple(
        [Instance(service, name, address, port, ServiceState(state)) for address, name, port, service, state in rows]
    )
    return ServiceReport(
        node, instances, make_all(CheckStatus, CHECK, checks), make_all(Drain, DRAIN, drains), checks_error, doubt, kept
    )


def make_causes(*answer: Any) -> list[Causes]:
    """Return the last field of the answer to `services`: what the nodes in the request have responded."""
    return [
        Causes(node, list(make_all(CheckStatus, CHECK, checks)), list(make_all(Drain, DRAIN, drains)), error)
        for checks, drains, error, node in answer[-1]
    ]
