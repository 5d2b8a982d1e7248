"""Keeps the agent's service registrations in sync with the labeled containers of Docker or Podman (the engine).

No state is stored on disk. Each pass lists the containers, reads the agent's registrations, and applies the difference.
This also recovers from a restart of the engine, the agent or this program, without disturbing running containers'
instances. Container events only trigger a pass, and say which containers to inspect again.

An instance is removed only if its `ENGINE_KEY` matches this engine, and its container stopped or can no longer be
registered. If a removed instance was in maintenance mode, this program remembers that, and restores the mode when the
container restarts.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from serfmp.client import AgentError, Client, ClientError
from serfmp.containers.engine import ANSWER_TIME, Engine, EngineError
from serfmp.containers.labels import CONTAINER_KEY, ENGINE_KEY, Container, make_registration
from serfmp.errors import UserError

if TYPE_CHECKING:
    from serfmp.client import RegisteredService

ROUND_PERIOD: Final = 5.0
"""Seconds between reconciliations while no container events arrive."""

RETRY_PERIOD: Final = 1.0
"""Seconds until the next reconciliation after a container event or a failure."""

SHORTEST_PAUSE: Final = 0.1
"""Minimum seconds between reconciliations, so that container events are batched."""

INSPECTION_PERIOD: Final = 30.0
"""Seconds after which all containers are inspected again, because an engine can drop events or not send any."""


class Registrar:
    """Registers containers as services with the agent. `path` is the Docker or Podman socket."""

    def __init__(self, path: str, connect: Callable[[], Client], log: Callable[[str, str], None]) -> None:
        self._path = path
        self._connect = connect
        self._log = log
        self._engine: Engine | None = None
        self._client: Client | None = None
        self._containers: dict[str, Container | None] = {}
        """Each container's details by ID, or None until they have been fetched."""
        self._maintenances: dict[str, str] = {}
        """The maintenance reason of each container that stopped while in maintenance, by short ID."""
        self._outdated: list[str] = []
        """IDs of the containers to inspect, in this order."""
        self._repeated: set[str] = set()
        """IDs to inspect once more in the next round: an event can arrive before the engine shows its change."""
        self._next_inspection = 0.0
        self._has_events = True
        """Whether the container engine's event stream is working. Used to log each outage only once."""
        self._problems: list[str] = []
        """The errors of the last reconciliation, kept so that only new errors are logged."""

    def close(self) -> None:
        """Disconnect from the engine and the agent. Instances stay registered, so that a restart leaves no gap."""
        self._drop_engine()
        self._drop_client()

    def follow(self) -> None:
        """Keep the registrations in sync with the containers until the process is interrupted."""
        while True:
            self.run_round()
            time.sleep(SHORTEST_PAUSE)
            self._wait()

    def run_round(self) -> bool:
        """Sync the agent's registrations with the containers once. Return whether everything succeeded."""
        problems: list[str] = []
        try:
            self._read_containers(problems)
            self._change_registrations(problems)
        except EngineError as error:
            self._drop_engine()
            problems.append(f"Cannot list the containers at {self._path}, keeping their instances registered: {error}")
        except ClientError as error:
            self._drop_client()
            problems.append(f"Cannot register with the agent: {error}")
        for problem in problems:
            if problem not in self._problems:
                self._log("WARN", problem)
        if self._problems and not problems:
            self._log("INFO", "All labeled containers are registered")
        self._problems = problems
        return not problems

    def _wait(self) -> None:
        if self._engine is None:
            time.sleep(RETRY_PERIOD)
            return
        is_settled = self._client is not None and not self._repeated and not self._outdated
        try:
            changed = self._engine.wait_for_changes(ROUND_PERIOD if is_settled else RETRY_PERIOD, self._containers)
        except EngineError as error:
            if self._has_events:
                self._log("WARN", f"Lost the event stream from {self._path}: {error}")
            self._has_events = False
            self._drop_engine()
            time.sleep(RETRY_PERIOD)
            return
        self._has_events = True
        self._outdated = [*(changed | self._repeated).difference(self._outdated), *self._outdated]
        self._repeated = changed

    # --- the engine ---------------------------------------------------------------------------------------------------

    def _read_containers(self, problems: list[str]) -> None:
        is_new = self._engine is None
        engine = self._engine = self._engine or Engine(self._path)
        listed = engine.list_ids()
        existing = {id[:12] for id in listed}
        self._maintenances = {id: reason for id, reason in self._maintenances.items() if id in existing}
        self._containers = {id: self._containers.get(id) for id, is_present in listed.items() if is_present}
        inspects_all = is_new or time.monotonic() >= self._next_inspection
        if inspects_all:
            self._next_inspection = time.monotonic() + INSPECTION_PERIOD
        if is_new:  # the stream of events may begin only after this round
            self._repeated = set(self._containers)
        due = [id for id, known in self._containers.items() if inspects_all or known is None]
        self._outdated = [id for id in due if id not in self._outdated] + self._outdated
        self._inspect_outdated(engine, problems)

    def _inspect_outdated(self, engine: Engine, problems: list[str]) -> None:
        """Inspect the queued containers for about `ANSWER_TIME` at most. Requeue failed inspections last."""
        until = time.monotonic() + ANSWER_TIME
        waiting = [id for id in self._outdated if id in self._containers]
        failed = []
        reason = "the engine is responding too slowly"
        while waiting and time.monotonic() < until:
            id = waiting.pop(0)
            try:
                container = engine.inspect(id)
            except EngineError as error:
                failed.append(id)
                reason = str(error)
                continue
            if container is None:
                del self._containers[id]
            else:
                self._containers[id] = container
        self._outdated = waiting + failed
        if self._outdated:
            ids = ", ".join(sorted(id[:12] for id in self._outdated))
            problems.append(f"Cannot inspect {ids}, leaving their instances unchanged: {reason}")

    def _drop_engine(self) -> None:
        if self._engine is not None:
            self._engine.close()
        self._engine = None
        # What was known may be wrong by the time the engine returns.
        self._containers.clear()

    # --- the agent ----------------------------------------------------------------------------------------------------

    def _change_registrations(self, problems: list[str]) -> None:
        client = self._client = self._client or self._connect()
        client.reconnect = True
        registered = {row.id: row for row in client.registrations()}
        wanted = self._make_registrations(client.node_address(), problems)
        unknown = {id[:12] for id, container in self._containers.items() if container is None}
        # Removals come first, because a new container may have the port of one that has ended.
        for id, row in registered.items():
            if self._is_own(row) and id not in wanted and row.meta.get(CONTAINER_KEY) not in unknown:
                if row.maintenance is not None:
                    self._maintenances[row.meta.get(CONTAINER_KEY, "")] = row.maintenance
                try:
                    client.deregister_service(id)
                except AgentError as error:
                    problems.append(f"Cannot remove {id}: {error}")
                else:
                    self._log("INFO", f"Removed {id}")
        for id, service in wanted.items():
            present = registered.get(id)
            name, container = service["meta"]["container_name"], service["meta"][CONTAINER_KEY]
            if present is not None and not self._is_own(present):
                problems.append(f"Cannot register container {name}: {id} is already registered by another program")
            elif present is None or not _is_equal(present, service) or container in self._maintenances:
                try:
                    client.register_service(service)
                    if container in self._maintenances:
                        client.begin_maintenance(id, self._maintenances[container])
                        del self._maintenances[container]
                except AgentError as error:
                    problems.append(f"Cannot register container {name}: {error}")
                else:
                    self._log("INFO", f"Registered container {name} as {id} on port {service['port']}")

    def _make_registrations(self, node_address: str, problems: list[str]) -> dict[str, dict[str, Any]]:
        wanted = {}
        for container in filter(None, self._containers.values()):
            # The instance must not be passing between its registration and the start of its maintenance.
            trouble = "in maintenance" if container.short_id in self._maintenances else container.trouble
            try:
                service = make_registration(replace(container, trouble=trouble), self._path, node_address)
            except UserError as error:
                problems.append(f"Cannot register container {container.name}: {error}")
            else:
                wanted[service["id"]] = service
        return wanted

    def _is_own(self, row: RegisteredService) -> bool:
        return row.meta.get(ENGINE_KEY) == self._path

    def _drop_client(self) -> None:
        if self._client is not None:
            self._client.close()
        self._client = None


def _is_equal(row: RegisteredService, service: dict[str, Any]) -> bool:
    """Return whether a registration is up to date.

    A container's labels never change, so not all fields are compared.
    """
    present = row.port, row.address, list(row.tags), row.meta, [check.name for check in row.checks]
    checks = [check["name"] for check in service["checks"]]
    return present == (service["port"], service["address"].strip("[]"), service["tags"], service["meta"], checks)
