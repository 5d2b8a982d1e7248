"""Sets up health checking in the first worker process, for both configured and registered services."""

from __future__ import annotations

from collections.abc import Callable

from serfmp.events.part import WorkerAccess, WorkerPart
from serfmp.model.check_status import ShowChecks
from serfmp.model.definitions import REGISTRATIONS_TABLE, Registration
from serfmp.model.services.registrations import list_heartbeats, list_probes
from serfmp.process.table_copy import TableCopy
from serfmp.services.worker.checks import Checks


class LocalChecks(WorkerPart):
    """Starts and stops health checks as the local services change."""

    def __init__(self, worker: WorkerAccess) -> None:
        self._child = worker.child
        self.checks = Checks(worker.child, worker.detector, worker.runner)
        self.registrations = TableCopy(REGISTRATIONS_TABLE, Registration, self._on_registration)
        self.tables = [self.registrations] if worker.child.config.registration else []
        self._is_outdated = False
        self.on_change: list[Callable[[], None]] = []
        """Called after a change of the registrations or the configuration."""
        worker.child.respond_to(ShowChecks, lambda _question: self.checks.rows())
        self.configure()

    def configure(self) -> None:
        """Update `checks` from the currently configured and registered services."""
        self._is_outdated = False
        registered = self.registrations.rows.values()
        self.checks.heartbeats = list_heartbeats(registered)
        self.checks.configure({spec.id: spec for spec in self._child.config.services} | list_probes(registered))
        for callback in self.on_change:
            callback()

    def stop(self) -> None:
        """Stop all running checks."""
        self.checks.stop()

    def _on_registration(self, _id: str, _registration: Registration | None) -> None:
        if not self._is_outdated:  # once for all rows of a message
            self._is_outdated = True
            self._child.loop.call_soon(self.configure)
