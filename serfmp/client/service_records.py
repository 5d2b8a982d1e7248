"""The answers about services."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from serfmp.client.errors import AgentError
from serfmp.client.members import Member
from serfmp.client.records import Rows, make_all
from serfmp.errors import UserError
from serfmp.model.check_status import Causes, CheckStatus
from serfmp.model.owned_tags import Drain
from serfmp.model.rpc_commands import CHECK, DRAIN
from serfmp.services.instances import Instance, ServiceState, read_instances, service_key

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


def checked_service(name: str) -> str:
    """Return the name of a service in lower case, or none. For an invalid one, raise the error of an agent."""
    try:
        return name and service_key(name)
    except UserError as error:
        raise AgentError(str(error)) from None


def find_instances(
    members: Iterable[tuple[Member, bytes]], name: str = "", *, passing: bool = False
) -> tuple[Instance, ...]:
    """Return the instances in the tags and records of these members, sorted by service, node and ID.

    A later row of a member, such as one with the status `kept`, replaces its instances with the same IDs.
    """
    found = {
        instance.key: instance
        for member, record in members
        for instance in read_instances(member.name, member.address, member.status, member.tags, record)
        if name in {"", instance.service}
    }
    return tuple(found[key] for key in sorted(found) if found[key].state.is_usable or not passing)


def make_service_report(
    checks: Rows,
    checks_error: str,
    drains: Rows,
    node: str,
    doubt: str,
    kept: tuple[str, ...],
    rows: Sequence[tuple[str, str, int, str, str, Mapping[str, object]]],
    _causes: Rows,
) -> ServiceReport:
    """Return the answer to `services`."""
    instances = tuple([_make_instance(*row) for row in rows])
    return ServiceReport(
        node, instances, make_all(CheckStatus, CHECK, checks), make_all(Drain, DRAIN, drains), checks_error, doubt, kept
    )


def _make_instance(
    address: str, node: str, port: int, service: str, state: str, details: Mapping[str, object]
) -> Instance:
    if details:
        return msgspec.convert(details, Instance)
    return Instance(service, node, address, port, ServiceState(state))


def make_causes(*answer: Any) -> list[Causes]:
    """Return the last field of the answer to `services`: what the nodes in the request have responded."""
    return [
        Causes(node, list(make_all(CheckStatus, CHECK, checks)), list(make_all(Drain, DRAIN, drains)), error)
        for checks, drains, error, node in answer[-1]
    ]
