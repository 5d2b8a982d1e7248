"""Consul's routes for the catalog and for health, for clients such as Traefik, Prometheus and py-consul.

The `objects` module builds responses, and the `query` module parses parameters. A blocking query waits on a *topic*,
which names the data that it watches, such as one service or the node list.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from msgspec.structs import replace

from serfmp.discovery.catalog import Catalog
from serfmp.discovery.consul import objects
from serfmp.discovery.consul.query import ConsulQuery, Selection, add_index
from serfmp.discovery.http.answers import (
    RequestError,
    json_response,
    require_all_services,
    require_known,
    require_members,
    require_trusted_if_empty,
    stale_view_headers,
    to_json,
)
from serfmp.discovery.http.bodies import BodyCache
from serfmp.discovery.http.long_answer import LongAnswer
from serfmp.discovery.listings import CatalogNode, InstanceKey, ListedService, Listing
from serfmp.io.http_messages import HttpRequest, HttpResponse, Wait
from serfmp.model.members import MemberStatus
from serfmp.model.services.instances import ServiceState
from serfmp.process.loop import Loop
from serfmp.text.escaping import visible

STATES_PERIOD: Final = 1.0
"""Minimum seconds between responses to a blocking query for all checks. With 20,000 instances, a response is 10 MB."""

_CHECK_STATES: Final = ("any", "passing", "warning", "critical")
_LISTED: Final = frozenset({MemberStatus.ALIVE, MemberStatus.FAILED})
_NODES, _SERVICES, _STATES = "nodes", "services", "states"


class ConsulRoutes:
    """The catalog and health endpoints. Each takes the request and the rest of its path, and may raise `RequestError`.

    `wake(topic)` is called when requests that wait for a topic may have a new result.
    """

    def __init__(self, loop: Loop, catalog: Catalog, bodies: BodyCache, wake: Callable[[str], None]) -> None:
        self._loop = loop
        self._catalog = catalog
        self._bodies = bodies
        self._wake = wake
        self._long_answer = LongAnswer(loop, wake)
        self._released_index = catalog.services_index
        """The catalog version at which blocking `/v1/health/state` queries were last woken."""
        self._released_at = -inf
        self._is_release_due = False
        catalog.on_host.append(self._on_host)
        catalog.on_listing.append(self._on_listing)

    # --- the whole cluster --------------------------------------------------------------------------------------------

    def nodes(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return the members that are alive or have failed."""
        catalog = self._catalog
        query = ConsulQuery(request, catalog, "filter", "node-meta")
        selection = Selection(query.options, objects.NODE_SHAPE)
        require_members(catalog)

        def select() -> list[CatalogNode]:
            return [host for _, host in sorted(catalog.hosts.items()) if host.member.status in _LISTED]

        def encode(host: CatalogNode) -> bytes:
            return selection.encode(host, [objects.node_fields(host, catalog.datacenter)])

        build = partial(self._bodies.join, f"nodes{selection.key}", select, encode)
        return query.answer(_NODES, catalog.hosts_index, partial(self._respond, build))

    def services(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return the names of the services, each with the tags of all its instances."""
        catalog = self._catalog
        query = ConsulQuery(request, catalog, "filter", "node-meta")
        selection = Selection(query.options, objects.CATALOG_SHAPE)
        require_all_services(catalog)

        def select() -> list[ListedService]:
            return [service for _, service in sorted(catalog.services.items())]

        def encode(service: ListedService) -> bytes:
            listings = [one for one in service.select() if selection.has_node(one.host)]
            if selection.test is not None:
                listings = [one for one in listings if selection.test(objects.catalog_fields(one, catalog.datacenter))]
            if not listings:
                return b""
            # One spelling for all: with two, a client would ask for both and get each instance twice.
            return b"%s:%s" % (
                to_json(listings[0].name),
                to_json(sorted({tag for one in listings for tag in one.tags})),
            )

        build = partial(self._bodies.join, f"names{selection.key}", select, encode, (b"{", b"}"))
        return query.answer(_SERVICES, catalog.services_index, partial(self._respond, build))

    def states(self, request: HttpRequest, state: str) -> HttpResponse | Wait:
        """Return the instance and node checks that are in `state`. Nodes without instances are omitted."""
        catalog = self._catalog
        query = ConsulQuery(request, catalog, "filter", "node-meta")
        selection = Selection(query.options, objects.CHECK_SHAPE)
        if state not in _CHECK_STATES:
            raise RequestError(400, f"The state must be one of {', '.join(_CHECK_STATES)}, not '{visible(state)}'.")
        require_all_services(catalog)

        def select() -> list[CatalogNode | Listing]:
            listings = catalog.select(None)
            hosts = {one.node: one.host for one in listings}
            # A lost member replaces the failed member, whose check would make its instances look unhealthy.
            hosts |= {one.node: one.host for one in listings if one.lost}
            # As in `objects.health_fields`, the check of a node that has only tags comes last.
            first = [hosts.pop(node) for node in dict.fromkeys(one.node for one in listings if one.details)]
            return [*first, *listings, *hosts.values()]

        def encode(part: CatalogNode | Listing) -> bytes:
            # Traefik asks for the instances only if this answer differs. With `ModifyIndex`, it also differs for a new
            # tag or port. An instance from a record may have no check, so its node's check carries the index.
            index = {"ModifyIndex": part.serial}
            if isinstance(part, Listing):
                host, checks = part.host, objects.service_checks(part.instance, part.host)
                checks = checks if part.details else [check | index for check in checks]
            else:
                host, checks = part, [objects.node_check(part) | index]
            return selection.encode(host, [check for check in checks if state in {"any", check["Status"]}])

        key, index = f"state/{state}{selection.key}", catalog.services_index
        steps = self._bodies.join_in_steps(key, select, encode)

        def build() -> HttpResponse | Wait:
            return self._long_answer.request(
                request, key, index, steps, lambda body: add_index(json_response(body), index)
            )

        answer = request.result or query.answer(_STATES, index, build, waits_from=self._released_index)
        if isinstance(answer, Wait):
            return answer
        require_trusted_if_empty(catalog, None, answer.body)
        return replace(answer, headers=(*answer.headers, *stale_view_headers(catalog)))

    # --- one service --------------------------------------------------------------------------------------------------

    def health(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return the instances of a service with their nodes and checks."""
        query = ConsulQuery(request, self._catalog, "filter", "node-meta", "tag", "passing")
        return self._list_service(query, name, "health", Selection(query.options, objects.HEALTH_SHAPE), self._health)

    def instances(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return the instances of a service, whatever their state."""
        query = ConsulQuery(request, self._catalog, "filter", "node-meta", "tag")
        return self._list_service(query, name, "catalog", Selection(query.options, objects.CATALOG_SHAPE), self._flat)

    def service_checks(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return the checks of the instances of a service."""
        query = ConsulQuery(request, self._catalog, "filter", "node-meta")
        return self._list_service(query, name, "checks", Selection(query.options, objects.CHECK_SHAPE), _checks)

    def _health(self, listing: Listing) -> list[objects.Fields]:
        return [objects.health_fields(listing, self._catalog.datacenter)]

    def _flat(self, listing: Listing) -> list[objects.Fields]:
        return [objects.catalog_fields(listing, self._catalog.datacenter)]

    def _list_service(
        self,
        query: ConsulQuery,
        name: str,
        route: str,
        selection: Selection,
        describe: Callable[[Listing], list[objects.Fields]],
    ) -> HttpResponse | Wait:
        catalog, options, name = self._catalog, query.options, name.lower()
        passing, tags = options.flag("passing"), set(options.texts("tag"))
        near = options.text("near") in {"_agent", catalog.local}  # only the agent's own distances are known
        if not name:
            raise RequestError(400, "The path must end with a service name.")

        def select() -> list[Listing]:
            listings = [one for one in catalog.select(name) if not passing or one.state is ServiceState.PASSING]
            return catalog.nearest_first(listings) if near else listings

        def encode(listing: Listing) -> bytes:
            if tags and not listing.has_tags(tags):
                return b""
            return selection.encode(listing.host, describe(listing))

        def respond() -> HttpResponse:
            key = f"{route}{selection.key}{options.key('passing', 'near', 'tag')}{name}"
            body = require_trusted_if_empty(catalog, name, self._bodies.join(key, select, encode), encode)
            return json_response(body, *stale_view_headers(catalog, name))

        return query.answer(f"service/{name}", catalog.index_of(name), respond)

    # --- one node -----------------------------------------------------------------------------------------------------

    def node(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return a node and its service instances, keyed by ID. An unknown node gives null."""

        def describe(host: CatalogNode, selection: Selection) -> object:
            services = {str(fields["ID"]): fields for fields in self._node_services(host, selection)}
            return {"Node": objects.node_fields(host, self._catalog.datacenter), "Services": services}

        return self._answer_node(request, name, objects.SERVICE_SHAPE, describe, None)

    def node_services(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return a node and a list of its service instances."""

        def describe(host: CatalogNode, selection: Selection) -> object:
            services = self._node_services(host, selection)
            return {"Node": objects.node_fields(host, self._catalog.datacenter), "Services": services}

        return self._answer_node(request, name, objects.SERVICE_SHAPE, describe, {"Node": None, "Services": None})

    def node_checks(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return the checks of a node, and those of its instances."""

        def describe(host: CatalogNode, selection: Selection) -> object:
            checks = [objects.node_check(host), *objects.drain_checks(host)]
            for listing in self._catalog.select_node(host.member.name):
                checks += _checks(listing)
            return selection.keep(checks)

        return self._answer_node(request, name, objects.CHECK_SHAPE, describe, [])

    def _node_services(self, host: CatalogNode, selection: Selection) -> list[objects.Fields]:
        listings = self._catalog.select_node(host.member.name)
        return selection.keep([objects.service_fields(one.instance, one.host) for one in listings])

    def _answer_node(
        self,
        request: HttpRequest,
        name: str,
        shape: objects.Shape,
        describe: Callable[[CatalogNode, Selection], object],
        absent: object,
    ) -> HttpResponse | Wait:
        catalog = self._catalog
        query = ConsulQuery(request, catalog, "filter")
        selection = Selection(query.options, shape)
        if not name:
            raise RequestError(400, "The path must end with a node name.")
        host = catalog.find_node(name)
        if host is not None and host.member.status not in _LISTED:
            host = None
        require_known(catalog, is_known=host is not None)
        if name != catalog.local:
            require_all_services(catalog)

        def respond() -> HttpResponse:
            body = to_json(absent if host is None else describe(host, selection))
            return json_response(body, *stale_view_headers(catalog))

        return query.answer(_NODES, max(catalog.hosts_index, catalog.services_index), respond)

    # --- all routes ---------------------------------------------------------------------------------------------------

    def _respond(self, build: Callable[[], bytes]) -> HttpResponse:
        return json_response(require_trusted_if_empty(self._catalog, None, build()), *stale_view_headers(self._catalog))

    def _on_host(self, _name: str, _host: CatalogNode | None) -> None:
        self._wake(_NODES)

    def _on_listing(self, key: InstanceKey, _listing: Listing | None) -> None:
        service, _, _ = key
        for topic in (f"service/{service}", _SERVICES, _NODES):
            self._wake(topic)
        if not self._is_release_due:
            self._is_release_due = True
            self._loop.call_later(max(0.0, self._released_at + STATES_PERIOD - self._loop.clock()), self._release)

    def _release(self) -> None:
        self._released_index, self._released_at = self._catalog.services_index, self._loop.clock()
        self._is_release_due = False
        self._wake(_STATES)


def _checks(listing: Listing) -> list[objects.Fields]:
    return objects.service_checks(listing.instance, listing.host)
