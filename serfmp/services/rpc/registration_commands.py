"""Answers the RPC commands for service registration. Imported only if the `registration` setting is on.

Changes go to the detector. This process's copy of the registrations is updated before the detector's answer arrives.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from serfmp.errors import UserError
from serfmp.io.rpc.command_group import DETECTOR_TIMEOUT, CommandGroup
from serfmp.model import registration_requests as requests
from serfmp.model import rpc_commands as rpc
from serfmp.model.definitions import Verdict
from serfmp.model.requests import AnnouncementRequest
from serfmp.model.services.forms import ConsulService
from serfmp.model.services.registrations import parse_registration
from serfmp.services.rpc.sessions import Sessions
from serfmp.system.keepalive import detect_loss_quickly
from serfmp.system.own_host import is_own_host
from serfmp.wire.address import to_text

if TYPE_CHECKING:
    from serfmp.io.rpc.client_connection import Connection
    from serfmp.io.rpc.detector_replica import DetectorReplica
    from serfmp.io.rpc.request_reader import ClientRequest
    from serfmp.model.definitions import Registration
    from serfmp.process.child import Child
    from serfmp.process.detector_channel import DetectorChannel
    from serfmp.process.log import LimitedLog


class RegistrationCommands(CommandGroup):
    """Implements the RPC commands for service registration."""

    def __init__(
        self, child: Child, detector: DetectorChannel, replica: DetectorReplica, limited_log: LimitedLog
    ) -> None:
        super().__init__(child, detector, replica, limited_log)
        self._sessions = Sessions(child.loop, detector, replica.registrations)

    def _do_register(self, client: Connection, request: ClientRequest, body: rpc.Register) -> None:
        service = ConsulService(body["Service"]) if body.get("Warns") else body["Service"]
        registration, is_session = parse_registration(service, is_own_host), body["Held"]
        id = registration.definition.id
        if is_session:
            # Before the answer: an earlier session that ends meanwhile must not remove the instance.
            registration = self._sessions.add(client, registration)
            detect_loss_quickly(client.fileno())  # the program may run on another host, such as a virtual machine

        def respond(_value: None, error: str) -> None:
            if not error:
                client.answer_with(request, rpc.Registered(ID=id, Node=self._child.config.node))
                return
            if is_session:
                self._sessions.release(client, id)
            client.answer(request, error)

        self._ask(client, request, requests.RegisterRequest(registration), DETECTOR_TIMEOUT, respond)

    def _do_deregister(self, client: Connection, request: ClientRequest, body: rpc.InstanceId) -> None:
        id = body["ID"]
        is_session = self._sessions.has_session(client, id)
        asked = self._sessions.remove(client, id) if is_session else requests.DeregisterRequest(id)
        self._forward(client, request, asked, broadcasts=0)

    def _do_heartbeat(self, client: Connection, request: ClientRequest, body: rpc.Heartbeat) -> None:
        id, state = body["ID"], body["State"]
        if state not in {"", *Verdict}:
            raise UserError(f"invalid state {state!r}; valid states are {', '.join(Verdict)}")
        asked = requests.HeartbeatRequest(self._find_check(id), Verdict(state or Verdict.PASSING), body["Output"])
        self._forward(client, request, asked, broadcasts=0)

    def _do_begin_maintenance(self, client: Connection, request: ClientRequest, body: rpc.Maintenance) -> None:
        self._forward(client, request, requests.MaintenanceRequest(body["ID"], body["Reason"]), broadcasts=0)

    def _do_end_maintenance(self, client: Connection, request: ClientRequest, body: rpc.InstanceId) -> None:
        self._forward(client, request, requests.MaintenanceRequest(body["ID"], None), broadcasts=0)

    def _do_await_announcement(self, client: Connection, request: ClientRequest) -> None:
        self._forward(client, request, AnnouncementRequest(), broadcasts=0)

    def _do_registrations(self, client: Connection, request: ClientRequest) -> None:
        rows = [_registration_map(row) for _, row in sorted(self._replica.registrations.items())]
        client.answer_with(
            request, rpc.Registrations(Registrations=rows, IsLaterHolder=self._sessions.is_later(client))
        )

    def _do_node_address(self, client: Connection, request: ClientRequest) -> None:
        own = self._replica.member(self._child.config.node)
        if own is None:
            raise UserError("the agent has not determined its address yet; try again")
        client.answer_with(request, rpc.NodeAddress(Address=to_text(own.address)))

    def _find_check(self, id: str) -> str:
        """Return the ID of the check that a heartbeat is for. `id` may identify the check or its instance."""
        rows = self._replica.registrations
        if id not in rows or any(check.id == id for row in rows.values() for check in row.checks):
            return id
        found = [check.id for check in rows[id].checks if check.ttl]
        if not found:
            raise UserError(f"instance {id!r} does not accept heartbeats; register it with a ttl check")
        if len(found) > 1:
            raise UserError(f"instance {id!r} has several ttl checks; specify one of {', '.join(found)}")
        return found[0]


def _registration_map(row: Registration) -> rpc.Registration:
    definition = row.definition
    # Without the keys of a probe, whose headers and URL may contain secrets.
    checks = [
        rpc.RegisteredCheck(
            ID=one.id,
            Name=one.name,
            Kind=one.kind,
            State=str(one.verdict),
            Output=one.output,
            Notes=one.notes,
            TTL=one.ttl,
        )
        for one in row.checks
    ]
    addresses = definition.tagged_addresses.items()
    return rpc.Registration(
        ID=definition.id,
        Name=definition.name,
        Port=definition.port,
        Address=definition.address,
        Tags=definition.tags,
        Meta=definition.meta,
        Weights=definition.weights,
        TaggedAddresses={purpose: rpc.TaggedAddress(Address=host, Port=port) for purpose, (host, port) in addresses},
        Checks=checks,
        Maintenance=row.maintenance is not None,
        Reason=row.maintenance or "",
        Held=bool(row.lease),
    )
