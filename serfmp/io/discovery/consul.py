"""The read-only part of Consul's HTTP API, for clients such as Traefik, Prometheus and py-consul.

`consul_objects` has the fields, and `consul_query` the options of all routes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import serfmp
from serfmp.io.discovery import consul_objects as objects
from serfmp.io.discovery.answers import (
    RequestError,
    doubt_headers,
    json_array,
    json_response,
    require_evidence,
    require_members,
    require_names,
    to_json,
)
from serfmp.io.discovery.bodies import BodyCache
from serfmp.io.discovery.catalog import Catalog
from serfmp.io.discovery.consul_query import ConsulQuery
from serfmp.io.discovery.listings import InstanceKey, Listing
from serfmp.io.http_messages import HttpRequest, HttpResponse, Wait
from serfmp.model.members import MemberStatus
from serfmp.services.instances import ServiceState, ordinary_tags
from serfmp.text.escaping import visible

_CHECK_STATES: Final = ("any", "passing", "warning", "critical")


class ConsulRoutes:
    """Each route takes the request and the rest of its path, and raises `RequestError`.

    `wake(topic)` is called when requests that wait for a topic may have another answer.
    """

    def __init__(self, catalog: Catalog, bodies: BodyCache, wake: Callable[[str], None]) -> None:
        self._catalog = catalog
        self._bodies = bodies
        self._wake = wake
        catalog.on_host.append(lambda _name, _host: wake("nodes"))
        catalog.on_listing.append(self._on_listing)

    def agent(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """Return the local node. Clients read the name of the datacenter here."""
        ConsulQuery(request, self._catalog)
        host = self._catalog.hosts[self._catalog.local]
        member = host.member
        config = {
            "Datacenter": self._catalog.datacenter,
            "NodeName": member.name,
            "NodeID": objects.node_id(member.name),
        }
        body = {
            "Config": {**config, "Server": False, "Version": serfmp.__version__},
            "Member": {
                "Name": member.name,
                "Addr": host.address_text,
                "Port": member.port,
                "Tags": member.tags,
                "Status": int(member.status),
            },
            "Meta": ordinary_tags(member.tags),
        }
        return json_response(to_json(body))

    def nodes(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return the members that are alive or have failed."""
        query = ConsulQuery(request, self._catalog)
        require_members(self._catalog)

        def build() -> bytes:
            listed = {MemberStatus.ALIVE, MemberStatus.FAILED}
            hosts = [host for _, host in sorted(self._catalog.hosts.items()) if host.member.status in listed]
            return json_array(to_json(objects.node_fields(host, self._catalog.datacenter)) for host in hosts)

        return self._answer(query, "nodes", self._catalog.hosts_index, "", build)

    def services(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return the names of the services, each with the tags of all its instances."""
        query = ConsulQuery(request, self._catalog)
        require_names(self._catalog)

        def build() -> bytes:
            found = {}
            for _, service in sorted(self._catalog.services.items()):
                listings = service.select()
                if listings:
                    found[listings[0].name] = sorted({tag for one in listings for tag in objects.service_tags(one)})
            return to_json(found)

        return self._answer(query, "services", self._catalog.services_index, "", build)

    def checks(self, request: HttpRequest, state: str) -> HttpResponse | Wait:
        """Return the checks of all instances that are in a state."""
        query = ConsulQuery(request, self._catalog)
        if state not in _CHECK_STATES:
            raise RequestError(400, f"The state must be one of {', '.join(_CHECK_STATES)}, not '{visible(state)}'.")
        require_names(self._catalog)

        def build() -> bytes:
            checks = (
                check for one in self._catalog.select(None) for check in objects.service_checks(one.instance, one.host)
            )
            return json_array(to_json(check) for check in checks if state in {"any", check["Status"]})

        return self._answer(query, "services", self._catalog.services_index, state, build)

    def health(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return the instances of a service with their nodes and checks."""
        return self._instances(
            ConsulQuery(request, self._catalog, "tag", "near", "passing"), name.lower(), "health", objects.health_fields
        )

    def instances(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return the instances of a service, whatever their state."""
        return self._instances(
            ConsulQuery(request, self._catalog, "tag", "near"), name.lower(), "catalog", objects.catalog_fields
        )

    def _instances(
        self, query: ConsulQuery, name: str, view: str, describe: Callable[[Listing, str], objects.Fields]
    ) -> HttpResponse | Wait:
        catalog, options = self._catalog, query.options
        passing, near, tags = options.flag("passing"), options.text("near"), set(options.texts("tag"))
        if not name:
            raise RequestError(400, "The path must end with the name of a service.")
        if near not in {"", "_agent", catalog.local}:
            raise RequestError(400, f"The option 'near' must be _agent, not '{visible(near)}'.")

        def build() -> bytes:
            listings = [one for one in catalog.select(name) if not passing or one.state is ServiceState.PASSING]
            if tags:
                listings = [one for one in listings if tags.issubset(objects.service_tags(one))]
            return json_array(
                to_json(describe(one, catalog.datacenter))
                for one in (catalog.nearest_first(listings) if near else listings)
            )

        variant = view + options.key("passing", "near", "tag")
        return self._answer(query, f"service/{name}", catalog.index_of(name), variant, build, name)

    def _answer(
        self,
        query: ConsulQuery,
        topic: str,
        index: int,
        variant: str,
        build: Callable[[], bytes],
        service: str | None = None,
    ) -> HttpResponse | Wait:
        def respond() -> HttpResponse:
            body = require_evidence(self._catalog, service, self._bodies.get(repr((topic, variant)), build))
            return json_response(body, *doubt_headers(self._catalog, service))

        return query.answer(topic, index, respond)

    def _on_listing(self, key: InstanceKey, _listing: Listing | None) -> None:
        self._wake(f"service/{key[0]}")
        self._wake("services")
