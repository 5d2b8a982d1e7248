"""Remembers which registered services rollouts have deployed to this node, so that a crash does not hide the node.

A deploy *expects* the registered services that it gates. The last run of each name stores them, and the next run
inherits them. While an expected service has no instance, the node announces it as missing
(`serfmp.model.services.missing`), and health gates wait for it.

A crash looks like a deliberate stop. So the expectation weakens with each sign that nobody wants the service here:
see `Expectation`. It is restored when an instance appears.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from serfmp.errors import UserError
from serfmp.model.owned_tags import Disappearance, MissingService
from serfmp.model.services.records import INSTANCES_LIMIT
from serfmp.rollout.messages import RolloutTask, RunState
from serfmp.rollout.node.run_host import RunHost
from serfmp.rollout.node.run_store import Expectation, RunStore, StoredRun


class ExpectedServices:
    """The expected services of one node."""

    def __init__(self, host: RunHost, store: RunStore) -> None:
        self._host = host
        self._store = store

    def review(self) -> None:
        """Follow a change of the registrations, the drains, the handlers or a run."""
        self._announce()
        for run, _task in self._find_last_runs():
            present = self._host.services()
            changes = {name: Expectation.DEPLOYED for name in run.expected if name in present}
            absent = [name for name in run.expected if name not in present]
            changes |= {name: Expectation.RETIRED for name in absent if self._host.is_drained_by_operator(name)}
            self._change(run, changes)

    def weaken(self, rollout: str, services: Collection[str], expectation: Expectation) -> None:
        """Note that a rollout of this name has gone on without the node. Services with an instance are not affected."""
        absent = set(services).difference(self._host.services())
        for run, task in self._find_last_runs():
            if task.name == rollout:
                least = expectation
            elif expectation is Expectation.LEFT_OUT:
                least = Expectation.RETIRED  # other handlers cannot bring it back, so their gates must not wait for it
            else:
                continue
            self._change(run, {name: max(least, run.expected[name]) for name in absent.intersection(run.expected)})

    def find_missing(self, task: RolloutTask) -> list[str]:
        """Return the services without an instance that a run is about."""
        expected = {
            name
            for run, other in self._find_last_runs()
            for name, expectation in run.expected.items()
            if expectation is not Expectation.RETIRED
            and (name == task.service if task.service else other.name == task.name)
        }
        return sorted(expected.difference(self._host.services()))

    def at_start(self, task: RolloutTask) -> dict[str, Expectation]:
        """Return the expected services of a run that begins."""
        last = self._store.find_last(task.name)
        expected = last.expected if last else {}
        return self._add_present(task, expected | dict.fromkeys(self.find_missing(task), Expectation.DEPLOYED))

    def at_success(self, task: RolloutTask) -> dict[str, Expectation]:
        """Return the expected services of a run that has succeeded. It may have removed or renamed some."""
        expected, present = self._store.get(task.id).expected, self._find_registered()
        # In an emergency, -gate=0 only means that nobody waits for the application.
        if task.gate or not task.rollback:
            expected = {name: one for name, one in expected.items() if name in present or not task.covers(name)}
        return self._add_present(task, expected)

    def _add_present(self, task: RolloutTask, expected: dict[str, Expectation]) -> dict[str, Expectation]:
        is_deploy = task.gate and (task.keep or task.catches_up or task.service)
        deployed = filter(task.covers, self._find_registered()) if is_deploy else ()
        expected = expected | dict.fromkeys(deployed, Expectation.DEPLOYED)
        return dict(list(expected.items())[-INSTANCES_LIMIT:])

    def _find_registered(self) -> list[str]:
        return [one.service for one in self._host.registered()]

    def _find_last_runs(self) -> Iterator[tuple[StoredRun, RolloutTask]]:
        """Yield the last run of each name that expects services and still has a handler, the oldest first."""
        for run in list(self._store.stored.values()):
            if run.task and run.expected and self._store.is_last(run) and self._has_handler(run.task.name):
                yield run, run.task

    def _has_handler(self, name: str) -> bool:
        try:
            self._host.check_handler(name)
        except UserError:
            return False
        return True

    def _change(self, run: StoredRun, changes: dict[str, Expectation]) -> None:
        def change(stored: StoredRun) -> StoredRun:
            return replace(stored, expected={name: changes.get(name, one) for name, one in stored.expected.items()})

        if change(run) != run:
            self._store.change(run.id, change, lambda _error: self._announce())

    def _announce(self) -> None:
        runs = list(self._find_last_runs())
        newest = {name: run for run, _task in runs for name in run.expected}
        services = []
        for run, task in runs:
            for name, expectation in run.expected.items():
                if expectation is Expectation.LEFT_ALONE:
                    services.append(MissingService(name, task.name, Disappearance.BEFORE_DEPLOY))
                elif expectation is Expectation.DEPLOYED:
                    is_in_run = run is newest[name] and run.state is not RunState.OK
                    since = Disappearance.IN_RUN if is_in_run else Disappearance.AFTER_RUN
                    services.append(MissingService(name, task.name, since))
        self._host.expect(tuple(services[-INSTANCES_LIMIT:]))
