"""The read-only part of Consul's HTTP API, for clients such as Traefik, Prometheus and py-consul.

The cluster is the datacenter `dc1`. An instance has the name of its service as ID, and one check, which is `critical`
in every state but passing. The ordinary tags of its node are `Node.Meta`, and as `key=value` also `Service.Tags`.

A *blocking query* names the index of the answer that the client has, and waits while the index is still that one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Annotated, Final

import serfmp
from serfmp.bound import Bound
from serfmp.errors import UserError
from serfmp.io.discovery.answers import (
    NO_SNIFFING,
    BodyCache,
    QueryOptions,
    RequestError,
    doubt_headers,
    json_array,
    json_response,
    require_evidence,
    require_members,
    require_names,
    to_json,
)
from serfmp.io.discovery.catalog import Catalog, CatalogNode, Listing, list_views, scatter
from serfmp.io.http_messages import HttpRequest, HttpResponse, Wait
from serfmp.model.members import MemberStatus
from serfmp.services.instances import ordinary_tags
from serfmp.text.durations import parse_duration
from serfmp.text.escaping import visible

WAIT_LIMIT: Final[Annotated[float, Bound("the client gets the unchanged answer")]] = 600.0
"""Maximum seconds of a blocking query."""

DEFAULT_WAIT: Final = 300.0
DATACENTER: Final = "dc1"

_COMMON: Final = frozenset({"index", "wait", "dc", "stale", "consistent", "cached", "pretty"})
"""Options of all routes. The last four do not change which entries an answer has, and are ignored."""
_WEIGHTS: Final = {"Passing": 1, "Warning": 1}
_CHECK_STATES: Final = ("any", "passing", "warning", "critical")

_parse_wait: Final = lru_cache(maxsize=16)(parse_duration)


class ConsulQuery:
    """The options of a request, with those of a blocking query. `own` are the further options of its route."""

    def __init__(self, request: HttpRequest, *own: str) -> None:
        self.options = options = QueryOptions(request.query, _COMMON.union(own))
        if options.text("dc") not in {"", DATACENTER}:
            raise RequestError(400, f"The only datacenter is {DATACENTER}, not '{visible(options.text('dc'))}'.")
        index = options.text("index") or "0"
        if not (index.isascii() and index.isdigit() and len(index) <= 20):
            raise RequestError(400, f"The option 'index' must be a number from X-Consul-Index, not '{visible(index)}'.")
        try:
            seconds = _parse_wait(options.text("wait") or "0")
        except UserError as error:
            raise RequestError(400, f"The option 'wait' is invalid: {visible(str(error))}.") from None
        self._known_index = int(index) if request.may_wait else 0
        self._seconds = min(seconds, WAIT_LIMIT) if seconds > 0 else DEFAULT_WAIT

    def answer(self, topic: str, index: int, build: Callable[[], HttpResponse]) -> HttpResponse | Wait:
        """Wait for the topic if the client has this index. Otherwise return the response with Consul's headers."""
        if index == self._known_index:
            return Wait(topic, self._seconds)
        response = build()
        # The Go client fails without the last two.
        added = ("X-Consul-Index", str(index)), ("X-Consul-KnownLeader", "true"), ("X-Consul-LastContact", "0")
        return HttpResponse(
            response.status,
            response.body,
            response.kind,
            tuple(dict.fromkeys([NO_SNIFFING, *response.headers, *added])),
        )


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
        ConsulQuery(request)
        host = self._catalog.hosts[self._catalog.local]
        member = host.member
        config = {"Datacenter": DATACENTER, "NodeName": member.name, "NodeID": _node_id(member.name)}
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
        query = ConsulQuery(request)
        require_members(self._catalog)

        def build() -> bytes:
            listed = {MemberStatus.ALIVE, MemberStatus.FAILED}
            hosts = [host for _, host in sorted(self._catalog.hosts.items()) if host.member.status in listed]
            return json_array(map(_node_json, hosts))

        return self._answer(query, "nodes", self._catalog.hosts_index, "", build)

    def services(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return the names of the services, each with the tags of all its instances."""
        query = ConsulQuery(request)
        require_names(self._catalog)

        def build() -> bytes:
            found = {}
            for name, service in sorted(self._catalog.services.items()):
                # Members with equal tags mostly share one object.
                distinct = {id(one.host.member.tags): one.host.member.tags for one in service.listings.values()}
                found[name] = sorted({text for tags in distinct.values() for text in _tag_texts(tags)})
            return to_json(found)

        return self._answer(query, "services", self._catalog.services_index, "", build)

    def checks(self, request: HttpRequest, state: str) -> HttpResponse | Wait:
        """Return the checks of all instances that are in a state."""
        query = ConsulQuery(request)
        if state not in _CHECK_STATES:
            raise RequestError(400, f"The state must be one of {', '.join(_CHECK_STATES)}, not '{visible(state)}'.")
        require_names(self._catalog)

        def build() -> bytes:
            listings = [one for one in self._catalog.select(None) if state in {"any", _status(one)}]
            return json_array(list_views(listings, "check", _check_json))

        return self._answer(query, "services", self._catalog.services_index, state, build)

    def health(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return the instances of a service with their nodes and checks."""
        return self._instances(ConsulQuery(request, "tag", "near", "passing"), name.lower(), "health", _health_json)

    def instances(self, request: HttpRequest, name: str) -> HttpResponse | Wait:
        """Return the instances of a service, whatever their state."""
        return self._instances(ConsulQuery(request, "tag", "near"), name.lower(), "catalog", _catalog_json)

    def _instances(
        self, query: ConsulQuery, name: str, view: str, encode: Callable[[Listing], bytes]
    ) -> HttpResponse | Wait:
        catalog, options = self._catalog, query.options
        passing, near, tags = options.flag("passing"), options.text("near"), set(options.texts("tag"))
        if not name:
            raise RequestError(400, "The path must end with the name of a service.")
        if near not in {"", "_agent", catalog.local}:
            raise RequestError(400, f"The option 'near' must be _agent, not '{visible(near)}'.")

        def build() -> bytes:
            listings = catalog.select(name, passing=passing)
            if tags:
                listings = [one for one in listings if tags.issubset(_tag_texts(one.host.member.tags))]
            return json_array(list_views(catalog.nearest_first(listings) if near else listings, view, encode))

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

    def _on_listing(self, service: str, _node: str, _listing: Listing | None) -> None:
        self._wake(f"service/{service}")
        self._wake("services")


def _node_id(name: str) -> str:
    """Return a UUID for a node. Traefik keeps sending requests to a failing instance unless the IDs differ."""
    digits = f"{scatter(name):032x}"
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def _tag_texts(tags: Mapping[str, str]) -> list[str]:
    return [f"{key}={value}" for key, value in ordinary_tags(tags).items()]


def _status(listing: Listing) -> str:
    return "passing" if listing.is_passing else "critical"


def _node_fields(host: CatalogNode, tags_key: str) -> dict[str, str | dict[str, str]]:
    name, address = host.member.name, host.address_text
    return {
        "ID": _node_id(name),
        "Node": name,
        "Address": address,
        "Datacenter": DATACENTER,
        "TaggedAddresses": {"lan": address},
        tags_key: ordinary_tags(host.member.tags),
    }


def _node_json(host: CatalogNode) -> bytes:
    if not host.consul_json:
        host.consul_json = to_json(_node_fields(host, "Meta"))
    return host.consul_json


def _check_json(listing: Listing) -> bytes:
    instance = listing.instance
    return to_json(
        {
            "Node": instance.node,
            "CheckID": f"service:{instance.service}",
            "Name": f"Service '{instance.service}' check",
            "Status": _status(listing),
            "Notes": "",
            "Output": instance.state,
            "ServiceID": instance.service,
            "ServiceName": instance.service,
            "ServiceTags": _tag_texts(listing.host.member.tags),
        }
    )


def _health_json(listing: Listing) -> bytes:
    instance = listing.instance
    service = {
        "ID": instance.service,
        "Service": instance.service,
        "Tags": _tag_texts(listing.host.member.tags),
        "Address": instance.address,
        "Port": instance.port,
        "Meta": {},
        "Weights": _WEIGHTS,
    }
    return b'{"Node":%s,"Service":%s,"Checks":[%s]}' % (
        _node_json(listing.host),
        to_json(service),
        _check_json(listing),
    )


def _catalog_json(listing: Listing) -> bytes:
    instance = listing.instance
    return to_json(
        {
            **_node_fields(listing.host, "NodeMeta"),
            "ServiceID": instance.service,
            "ServiceName": instance.service,
            "ServiceTags": _tag_texts(listing.host.member.tags),
            "ServiceAddress": instance.address,
            "ServicePort": instance.port,
            "ServiceMeta": {},
            "ServiceWeights": _WEIGHTS,
        }
    )
