"""Answers the RPC commands about services: `services`, `drain` and `undrain`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from serfmp.io.rpc.command_group import CommandGroup
from serfmp.model.requests import DrainRequest
from serfmp.model.rpc_commands import DRAIN, INSTANCE
from serfmp.model.services import NAME_RULE, TAG_PREFIX, is_service_name, read_instances
from serfmp.wire.address import to_text

if TYPE_CHECKING:
    from serfmp.io.rpc.client_connection import Connection
    from serfmp.io.rpc.request_reader import ClientRequest
    from serfmp.model.check_status import CheckStatus
    from serfmp.model.questions import Body

CHECKS_PROCESS: Final = "worker-0"

CHECKS_TIMEOUT: Final = 1.0
"""Seconds for the worker to describe its checks. If it hangs, the client gets the instances without them."""


class ServiceCommands(CommandGroup):
    """The commands about the services of the cluster, and about the checks and drains of the local node."""

    def _do_services(self, client: Connection, request: ClientRequest, name: str) -> None:
        if name and not is_service_name(name):
            client.answer(request, f"invalid service name {name!r}: a name has {NAME_RULE}")
            return
        has_checks = any(spec.check and name in {"", spec.name} for spec in self._child.config.services)

        def respond(values: list[list[CheckStatus]]) -> None:
            checks = [row for rows in values for row in rows if name in {"", row.service}]
            error = f"{CHECKS_PROCESS} does not respond; see the agent's log" if has_checks and not values else ""
            drains = [DRAIN.write(row.owner, row.reason, row.since) for row in self._replica.drains.values()]
            client.answer_with(request, checks, error, drains, self._instances(name), self._child.config.node)

        if has_checks:
            from serfmp.model.check_status import ShowChecks

            self._ask_processes(client, request, [CHECKS_PROCESS], ShowChecks(), CHECKS_TIMEOUT, "", respond)
        else:
            respond([])

    def _do_drain(self, client: Connection, request: ClientRequest, reason: str) -> None:
        self._child.log("INFO", "agent.ipc", f"Drain requested by {client.name}")
        self._forward(client, request, DrainRequest(drain=True, reason=reason))

    def _do_undrain(self, client: Connection, request: ClientRequest) -> None:
        self._child.log("INFO", "agent.ipc", f"Undrain requested by {client.name}")
        self._forward(client, request, DrainRequest(drain=False))

    def _instances(self, name: str) -> list[Body]:
        """Return the instances of a service, or of all services, sorted by service and node."""
        found = [
            instance
            for member in self._replica.members(tags_contain=TAG_PREFIX + name)
            for instance in read_instances(member.name, to_text(member.address), member.status.label, member.tags)
            if name in {"", instance.service}
        ]
        found.sort(key=lambda instance: (instance.service, instance.node))
        return [INSTANCE.write(row.address, row.node, row.port, row.service, row.state.value) for row in found]
