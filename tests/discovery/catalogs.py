"""Members with records, and a catalog with Consul's routes in the test's own process."""

import ipaddress
import json
from urllib.parse import unquote

from serfmp.discovery.catalog import Catalog
from serfmp.discovery.consul.routes import ConsulRoutes
from serfmp.discovery.http.bodies import BodyCache
from serfmp.io.http_messages import HttpRequest
from serfmp.model.definitions import ServiceDefinition, Verdict
from serfmp.model.members import Member, MemberStatus
from serfmp.model.services.records import InstanceCheck, RecordedInstance, make_record
from serfmp.model.stale_view import Completeness
from serfmp.process.loop import Loop


def offer(id, name, port, verdict=None, *, is_drained=False, **fields):
    """Return an instance for a record. With a verdict, it has a heartbeat in this state."""
    checks = (InstanceCheck(f"service:{id}", f"Service '{name}' check", Verdict(verdict), "ttl"),) if verdict else ()
    return RecordedInstance(ServiceDefinition(id, name, port, **fields), checks, is_drained)


def make_member(name, *instances, address="127.0.0.1", tags=None, status=MemberStatus.ALIVE):
    packed, record = ipaddress.ip_address(address).packed, make_record(list(instances))
    return Member(name, packed, 7946, tags or {}, status, (1, 5, 2, 2, 5, 5), record=record)


class Reader:
    """A catalog and its routes. The clock stands still until `advance` is called."""

    def __init__(self):
        self.now, self.woken = 0.0, []
        self.loop = Loop(lambda: self.now)
        self.catalog = Catalog("local", lambda: 1.0)
        self.catalog.set_completeness(Completeness())
        self.routes = routes = ConsulRoutes(self.loop, self.catalog, BodyCache(self.catalog), self.woken.append)
        self._routes = {
            "catalog/nodes": routes.nodes,
            "catalog/services": routes.services,
            "catalog/service": routes.instances,
            "catalog/node": routes.node,
            "catalog/node-services": routes.node_services,
            "health/service": routes.health,
            "health/checks": routes.service_checks,
            "health/node": routes.node_checks,
            "health/state": routes.states,
        }

    def add(self, name, *instances, **options):
        self.catalog.update(name, make_member(name, *instances, **options))

    def advance(self, seconds):
        self.now += seconds
        self.loop.skip_wait()
        self.loop.run_once()

    def ask(self, target):
        """Return the result of the route for a path below `/v1/`."""
        path, _, query = target.partition("?")
        group, route, *rest = path.split("/", 2)
        return self._routes[f"{group}/{route}"](HttpRequest(f"/v1/{path}", query, {}), unquote("".join(rest)))

    def get(self, target):
        return json.loads(self.ask(target).body)
