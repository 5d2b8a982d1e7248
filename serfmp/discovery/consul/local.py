"""Consul's read endpoints for local instances: `/v1/agent/services`, `checks`, `service/ID` and `health`.

Nomad reads its registrations back and repairs any difference. So a registration must be visible here before it is
acknowledged (`Replica.own_record`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from serfmp.discovery.consul import objects
from serfmp.discovery.consul.query import ConsulQuery, Selection
from serfmp.discovery.http.answers import NO_SNIFFING, RequestError, json_response, to_json
from serfmp.io.http_messages import HttpRequest, HttpResponse
from serfmp.model.definitions import Registration, Verdict
from serfmp.model.members import MemberStatus
from serfmp.model.services.instances import Instance, instances_of
from serfmp.text.escaping import visible

if TYPE_CHECKING:
    from serfmp.discovery.catalog import Catalog
    from serfmp.process.child import Child

_HEALTH_STATUS: Final = {Verdict.PASSING: 200, Verdict.WARNING: 429, Verdict.CRITICAL: 503}
"""HTTP status for each health verdict, from best to worst. Load balancers read only the status."""


class LocalRoutes:
    """The endpoints for local instances.

    Each takes the request and the rest of its path, and may raise `RequestError`.
    """

    def __init__(self, child: Child, catalog: Catalog, registered: Mapping[str, Registration]) -> None:
        self._child = child
        self._catalog = catalog
        self._registered = registered

    def services(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """Return the instances by ID."""
        selection = Selection(ConsulQuery(request, self._catalog, "filter").options, objects.SERVICE_SHAPE)
        services = selection.keep([self._service_fields(instance) for instance in self._instances().values()])
        return json_response(to_json({service["ID"]: service for service in services}))

    def checks(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """Return the local node's health checks, keyed by check ID."""
        selection = Selection(ConsulQuery(request, self._catalog, "filter").options, objects.CHECK_SHAPE)
        checks = [check for instance in self._instances().values() for check in self._check_fields(instance)]
        checks += objects.drain_checks(self._catalog.hosts[self._catalog.local])
        return json_response(to_json({check["CheckID"]: check for check in selection.keep(checks)}))

    def service(self, request: HttpRequest, id: str) -> HttpResponse:
        """Return the local service instance with the given ID."""
        ConsulQuery(request, self._catalog)
        return json_response(to_json(self._service_fields(self._require(id))))

    def health_by_id(self, request: HttpRequest, id: str) -> HttpResponse:
        """Return an instance with its checks."""
        query = ConsulQuery(request, self._catalog, "format")
        status, fields = self._health(self._require(id))
        return _health_response(query, status, fields)

    def health_by_name(self, request: HttpRequest, name: str) -> HttpResponse:
        """Return a service's local instances and their checks. The HTTP status reflects the least healthy instance."""
        query = ConsulQuery(request, self._catalog, "format")
        found = [self._health(one) for one in self._instances().values() if one.service == name.lower()]
        status = max((status for status, _ in found), default=404)
        return _health_response(query, status, [fields for _, fields in found])

    def configured(self) -> dict[str, Instance]:
        """Return the service instances defined in the configuration or by `svc.NAME` node tags, by ID."""
        ids = {service.id for service in self._child.config.services}
        announced = instances_of(self._catalog.hosts[self._catalog.local].member)
        return {one.id: one for one in announced if one.id in ids or not one.is_recorded}

    def _instances(self) -> dict[str, Instance]:
        member = self._catalog.hosts[self._catalog.local].member
        # The registrations of a node that is leaving are still there.
        found = instances_of(replace(member, status=MemberStatus.ALIVE))
        return dict(sorted((one.id, one) for one in found))

    def _require(self, id: str) -> Instance:
        instance = self._instances().get(id)
        if instance is None:
            raise RequestError(404, f"unknown service ID: {visible(id)}")
        return instance

    def _service_fields(self, instance: Instance) -> objects.Fields:
        return objects.service_fields(instance, self._catalog.hosts[self._catalog.local])

    def _check_fields(self, instance: Instance) -> list[objects.Fields]:
        checks = objects.service_checks(instance, self._catalog.hosts[self._catalog.local])
        if instance.id in self._registered:
            outputs = {check.id: check.output for check in self._registered[instance.id].checks}
            for fields in checks:
                fields["Output"] = outputs.get(str(fields["CheckID"]), "")
        return checks

    def _health(self, instance: Instance) -> tuple[int, objects.Fields]:
        checks = self._check_fields(instance)
        verdicts = [Verdict(str(check["Status"])) for check in checks]
        worst = max(verdicts, key=_HEALTH_STATUS.__getitem__, default=Verdict.PASSING)
        fields = {"AggregatedStatus": worst, "Service": self._service_fields(instance), "Checks": checks}
        return _HEALTH_STATUS[worst], dict(fields)


def _health_response(query: ConsulQuery, status: int, details: object) -> HttpResponse:
    """Return `details` as JSON or, with `format=text`, only the verdict that the HTTP status stands for."""
    if query.options.text("format") != "text":
        return replace(json_response(to_json(details)), status=status)
    verdicts = {code: verdict for verdict, code in _HEALTH_STATUS.items()}
    return HttpResponse(status, verdicts.get(status, "unknown service").encode(), headers=(NO_SNIFFING,))
