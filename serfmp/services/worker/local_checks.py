"""Sets up health checking in the first worker process, for both configured and registered services."""

from __future__ import annotations

from collections.abc import Callable

from serfmp.events.part import WorkerAccess, WorkerPart
from serfmp.model.check_status import ShowChecks
from serfmp.model.definitions import REGISTRATIONS_TABLE, Registration
from serfmp.model.services.registrations import list_heartbeats, list_probes
from serfmp.model.services.specs import ServiceSpec
from serfmp.process.table_copy import TableCopy
from serfmp.services.worker.checks import Checks


class LocalChecks(WorkerPart):
    """Starts and stops health checks as the local services change."""

    def __init__(self, worker: WorkerAccess) -> None:
        self._child = worker.child
        self.registrations = TableCopy(REGISTRATIONS_TABLE, Registration, self._on_registration)
        registered = self.registrations.rows.values()
        self.checks = Checks(worker.child, worker.detector, worker.runner, lambda: list_heartbeats(registered))
        self.tables = [self.registrations] if worker.child.config.registration else []
        self._probes: dict[str, dict[str, ServiceSpec]] = {}
        """The TCP and HTTP checks of each registered instance that has any, as `list_probes` returns them."""
        self._has_new_probes = self._is_update_planned = False
        self.on_change: list[Callable[[], None]] = []
        """Called after a change of the registrations or the configuration."""
        worker.child.respond_to(ShowChecks, lambda _question: self.checks.rows())
        self.configure()

    def configure(self) -> None:
        """Update `checks` from the currently configured and registered services."""
        self._has_new_probes = True
        self._update()

    def stop(self) -> None:
        """Stop all running checks."""
        self.checks.stop()

    def _on_registration(self, id: str, registration: Registration | None) -> None:
        probes = list_probes([registration] if registration else [])
        # Most changes are only those of a check's state.
        self._has_new_probes |= probes != self._probes.get(id, {})
        if probes:
            self._probes[id] = probes
        else:
            self._probes.pop(id, None)
        if not self._is_update_planned:  # once for all rows of a message
            self._is_update_planned = True
            self._child.loop.call_soon(self._update)

    def _update(self) -> None:
        self._is_update_planned = False
        if self._has_new_probes:
            self._has_new_probes = False
            services = {spec.id: spec for spec in self._child.config.services}
            for probes in self._probes.values():
                services |= probes
            self.checks.configure(services)
        for callback in self.on_change:
            callback()
