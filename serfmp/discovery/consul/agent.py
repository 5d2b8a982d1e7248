"""Consul's agent and cluster endpoints, which clients read at startup."""

from __future__ import annotations

from typing import Final

import serfmp
from serfmp.discovery.catalog import Catalog
from serfmp.discovery.consul.objects import Fields, node_id
from serfmp.discovery.consul.query import ConsulQuery
from serfmp.discovery.http.answers import json_response, require_members, stale_view_headers, to_json
from serfmp.discovery.http.bodies import BodyCache
from serfmp.discovery.listings import CatalogNode
from serfmp.io.http_messages import HttpRequest, HttpResponse
from serfmp.model.services.instances import ordinary_tags
from serfmp.wire.address import join_host_port

CONSUL_VERSION: Final = "1.8.0"
"""The Consul version that the agent claims to be. Nomad needs at least this version to schedule jobs with services."""

_VERSION_FIELDS: Final = ("ProtocolMin", "ProtocolMax", "ProtocolCur", "DelegateMin", "DelegateMax", "DelegateCur")


class ConsulAgentRoutes:
    """The agent and status endpoints. Each takes the request and the rest of its path, and may raise `RequestError`."""

    def __init__(self, catalog: Catalog, bodies: BodyCache) -> None:
        self._catalog = catalog
        self._bodies = bodies

    def describe(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """Answer `/v1/agent/self` with this agent's name, datacenter and version."""
        ConsulQuery(request, self._catalog)
        host = self._catalog.hosts[self._catalog.local]
        body = {
            "Config": {
                "Datacenter": self._catalog.datacenter,
                "NodeName": host.member.name,
                "NodeID": node_id(host.member.name),
                "Server": False,
                "Version": CONSUL_VERSION,
                "Revision": f"serfmp {serfmp.__version__}",
                "SerfmpVersion": serfmp.__version__,
            },
            # Nomad reads these to keep jobs that need the service mesh away.
            "DebugConfig": {"ConnectEnabled": False, "GRPCPort": -1},
            "Member": _member_fields(host),
            "Meta": ordinary_tags(host.member.tags),
        }
        return json_response(to_json(body))

    def members(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """List all members, whatever their status.

        serfmp lacks Consul's network segments and WAN federation, so requests for those get an empty list.
        """
        options = ConsulQuery(request, self._catalog, "segment", "wan").options
        require_members(self._catalog)
        if options.flag("wan") or options.text("segment") not in {"", "_all"}:
            return json_response(b"[]")
        body = self._bodies.join("agent/members", self._sort_members, _member_json)
        return json_response(body, *stale_view_headers(self._catalog))

    def leader(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """Report this agent's address as the leader.

        serfmp has no leader, but without one, clients assume an outage.
        """
        ConsulQuery(request, self._catalog)
        return json_response(to_json(self._own_address()))

    def peers(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """Return Consul's list of server addresses, which here contains only this agent."""
        ConsulQuery(request, self._catalog)
        return json_response(to_json([self._own_address()]))

    def datacenters(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """Return a list with the only datacenter."""
        ConsulQuery(request, self._catalog)
        return json_response(to_json([self._catalog.datacenter]))

    def _own_address(self) -> str:
        host = self._catalog.hosts[self._catalog.local]
        return join_host_port(host.address_text, host.member.port)

    def _sort_members(self) -> list[CatalogNode]:
        return [host for _, host in sorted(self._catalog.hosts.items())]


def _member_fields(host: CatalogNode) -> Fields:
    member = host.member
    return {
        "Name": member.name,
        "Addr": host.address_text,
        "Port": member.port,
        "Tags": member.tags,
        "Status": int(member.status),
        **dict(zip(_VERSION_FIELDS, member.versions, strict=True)),
    }


def _member_json(host: CatalogNode) -> bytes:
    return to_json(_member_fields(host))
