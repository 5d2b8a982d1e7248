"""A simulated fleet that needs a rollback, and the faults that can make one of its hosts get stuck.

Handlers take a fixed time here, so tests can measure how much a fault slows a rollback down.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from functools import partial
from random import Random
from typing import Any, Final

from serfmp.rollout.desired_release import DesiredRelease
from serfmp.rollout.driver import procedures, rollback
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import RolloutPlan, RolloutTask
from serfmp.rollout.node.run_host import RunEnd
from serfmp.rollout.planning import RolloutOptions, make_plan
from serfmp.rollout.progress import RolloutReport
from serfmp.rollout.steps import RolloutQuery
from tests.simulator.invariants import BrokenError
from tests.simulator.network import Conditions, Network, Scheduler
from tests.simulator.rollout_hosts import RolloutWorld, SimulatedCommand, SimulatedOrchestrationAgent

NAME: Final = "deploy"
BALANCER: Final = "lb"
BAD: Final = b"bad"
GOOD: Final = b"good"

DRAIN: Final = 5.0
HANDLER_TIME: Final = 3.0

WAIT_LIMIT: Final = 5000.0
"""Seconds after which `StuckFleet.wait` gives up."""


class Effect(StrEnum):
    """The scripted outcome of a simulated deploy handler."""

    WORKS = "works"
    FAILS = "fails"
    BREAKS = "breaks"
    """The handler succeeds, but the service does not come back."""
    HANGS = "hangs"
    CRASHES = "crashes"
    """The handler crashes the agent."""
    RELAPSES = "relapses"
    """The service fails ten seconds after a successful deploy."""


class ScriptedHost(SimulatedOrchestrationAgent):
    """A host that accepts any rollout name. `effects` sets the handler's behavior for each payload."""

    def __init__(self, world: RolloutWorld, name: str) -> None:
        self.effects: dict[bytes, Effect] = {}
        self.handler_time = HANDLER_TIME
        self.is_deaf = False
        """Whether the host's worker process hangs, so that the host is alive but does not respond."""
        self.unhang: Callable[[], None] | None = None
        """A callback that makes the hung handler finish; None if no handler is hung."""
        self.drains: set[str] = set()
        """The names of the rollouts that have drained this host."""
        super().__init__(world, name)

    def check_handler(self, name: str) -> None:
        """Accept any handler name."""

    def receive(self, query: RolloutQuery, respond: Callable[[bytes], None]) -> None:
        """Handle a rollout request, unless the worker hangs."""
        if not self.is_deaf:
            super().receive(query, respond)

    def receive_release(self, release: DesiredRelease) -> None:
        """Record the release that this host should run, unless the host's worker process is hung."""
        if not self.is_deaf:
            super().receive_release(release)

    def drain(self, task: RolloutTask, is_drained: bool, done: Callable[[str], None]) -> None:
        """Take the host out of service, or put it back unless another rollout also took it out."""
        super().drain(task, is_drained, done)
        self.drains = self.drains | {task.name} if is_drained else self.drains - {task.name}
        self.is_drained = bool(self.drains)

    def has_drain(self, task: RolloutTask) -> bool:
        """Return whether a rollout with the task's name has drained the host."""
        return task.name in self.drains

    def run(self, task: RolloutTask, on_end: Callable[[RunEnd], None]) -> None:
        """Run the handler."""
        effect, run = self.effects.get(task.payload, Effect.WORKS), self.world.begin(task.id, self.name)
        run.handler_runs += 1
        run.is_in_handler = True

        def end(fails: bool) -> None:
            if not run.is_in_handler:
                return
            run.is_in_handler, self.unhang = False, None
            if task.name == NAME and not fails:
                self.installed, self.healthy_at = task.payload, math.inf if effect is Effect.BREAKS else 0.0
            if effect is Effect.RELAPSES:
                self.call_later(10, self.break_service)
            on_end(RunEnd("exit status 1" if fails else "", int(fails)))

        self._end_handler = end
        if effect is Effect.HANGS:
            self.unhang = partial(end, False)
        elif effect is Effect.CRASHES:
            self.crash()
        else:
            self.call_later(self.handler_time, partial(end, effect is Effect.FAILS))

    def break_service(self) -> None:
        """Fail the host's health checks until a working release is installed."""
        self.healthy_at = math.inf

    def repair(self) -> None:
        """End every fault."""
        self.effects, self.is_deaf, self.disk_error, self.disk_delay = {}, False, "", 0.0
        if self.unhang:
            self.unhang()


class StuckFleet:
    """A simulated fleet of web hosts running the `BAD` release, plus a load balancer that launches the rollouts.

    `options` are the rollout options used to deploy `BAD`.
    """

    def __init__(self, names: Iterable[str], seed: int = 0, **options: Any) -> None:
        rng, scheduler = Random(seed), Scheduler()
        self.world = RolloutWorld(rng, scheduler, Network(rng, Conditions(), scheduler), lambda *_: None, 0.0)
        self.balancer = self.world.nodes[BALANCER] = SimulatedOrchestrationAgent(self.world, BALANCER)
        self.balancer.offers = ()
        self.hosts: dict[str, ScriptedHost] = {}
        self.commands: dict[str, SimulatedCommand] = {}
        """The simulated `serfmp rollout` process that runs each rollout, by rollout ID."""
        self._options = {"service": "web", "drain": DRAIN, "keep": True, **options}
        for name in names:
            self.add(name)
        self._spread()
        self.finish(self.deploy(BAD))
        self.pass_time(5)

    @property
    def desired(self) -> DesiredRelease | None:
        """The release that hosts should run, if one was stored."""
        return self.balancer.releases.get(NAME)

    def add(self, name: str) -> ScriptedHost:
        """Add a host that serves the release baked into its machine image."""
        self.world.nodes[name] = self.hosts[name] = ScriptedHost(self.world, name)
        return self.hosts[name]

    def let(self, payload: bytes, effect: Effect, names: Iterable[str] = ()) -> None:
        """Set what the handler does for a payload on these hosts, or on all."""
        for name in names or self.hosts:
            self.hosts[name].effects[payload] = effect

    def serving(self, payload: bytes | None = None) -> set[str]:
        """Return the hosts that get requests, or only those with this release."""
        serving = (host for host in self.hosts.values() if host.is_up and host.tags["svc.web"] == "80")
        return {host.name for host in serving if payload in {None, host.installed}}

    def _spread(self) -> None:
        for host in self.hosts.values():
            if self.desired and host.is_up and host.releases.get(NAME) != self.desired:
                host.receive_release(self.desired)
        self.world.scheduler.after(1.0, self._spread)

    # --- commands -----------------------------------------------------------------------------------------------------

    def deploy(self, payload: bytes, **options: Any) -> RolloutProgress:
        """Start a deploy with `-replace`. `options` override those of the fleet's initial deploy."""
        return self._launch(self._plan(NAME, payload, RolloutOptions(**self._options | options)))

    def patch(self, **options: Any) -> RolloutProgress:
        """Start a rollout named `patch`, which blocks deploys on each host while running there."""
        return self._launch(self._plan("patch", b"patch", RolloutOptions(service="web", drain=DRAIN, **options)))

    def roll_back(self, payload: bytes = GOOD, *, kill: bool = False, **given: Any) -> RolloutProgress:
        """Begin a rollback. Raise `UserError` if the options are invalid."""
        options = rollback.make_options(given, self.desired, self.world.members())
        return self._launch(rollback.convert(self._plan(NAME, payload, options), given, self.desired), kill=kill)

    def resume(self, plan: RolloutPlan) -> RolloutProgress:
        """Simulate `serfmp rollout -resume`."""
        progress = RolloutProgress(plan)
        command = self.commands[plan.task.id] = SimulatedCommand(self.world, BALANCER)
        command.drive(procedures.resume(progress, command), lambda: None)
        return progress

    def _plan(self, name: str, payload: bytes, options: RolloutOptions) -> RolloutPlan:
        rollout, follows = f"{len(self.commands):08x}", self.balancer.catch_up.known_serial(name)
        return make_plan(rollout, name, payload, options, self.world.members(), BALANCER, 0.0, follows=follows)

    def _launch(self, plan: RolloutPlan, *, kill: bool = False) -> RolloutProgress:
        progress = RolloutProgress(plan)
        command = self.commands[plan.task.id] = SimulatedCommand(self.world, BALANCER)
        command.drive(procedures.begin(progress, command, replace=not plan.rollback, kill=kill), lambda: None)
        return progress

    def finish(self, progress: RolloutProgress) -> RolloutReport:
        """Run the simulation until a rollout's command exits, and return its report."""
        self.wait(lambda: not self.commands[progress.plan.task.id].is_up)
        return progress.report()

    # --- time ---------------------------------------------------------------------------------------------------------

    def pass_time(self, seconds: float) -> None:
        """Advance virtual time by `seconds`."""
        end = self.world.scheduler.now + seconds
        while self.world.scheduler.step(end):
            pass

    def wait(self, condition: Callable[[], object], limit: float = WAIT_LIMIT, text: str = "a wait") -> float:
        """Run until a condition holds, and return the elapsed seconds. Raise `BrokenError` after `limit`."""
        began = self.world.scheduler.now
        while not condition():
            if self.world.scheduler.now >= began + limit:
                raise BrokenError(f"progress: {text} takes more than {limit:.0f} s")
            self.pass_time(0.25)
        return self.world.scheduler.now - began


def _hang_patch(fleet: StuckFleet, host: ScriptedHost) -> None:
    host.effects[b"patch"] = Effect.HANGS
    fleet.patch(nodes=[host.name], timeout=9000)
    fleet.wait(lambda: host.unhang)


def _hang_deploy(fleet: StuckFleet, host: ScriptedHost) -> None:
    host.effects[b"worse"] = Effect.HANGS
    fleet.deploy(b"worse", nodes=[host.name], keep=False)
    fleet.wait(lambda: host.unhang)


def _fill_disk(_fleet: StuckFleet, host: ScriptedHost) -> None:
    host.disk_error = "no space left on device"


def _freeze_disk(_fleet: StuckFleet, host: ScriptedHost) -> None:
    host.disk_delay = 400.0


def _silence(_fleet: StuckFleet, host: ScriptedHost) -> None:
    host.is_deaf = True


def _break(_fleet: StuckFleet, host: ScriptedHost) -> None:
    host.break_service()
    host.effects[GOOD] = Effect.BREAKS


def _spoil_rollback(effect: Effect, _fleet: StuckFleet, host: ScriptedHost) -> None:
    host.effects[GOOD] = effect


FAULTS: Final[Mapping[str, Callable[[StuckFleet, ScriptedHost], None]]] = {
    "patched": _hang_patch,
    "hung": _hang_deploy,
    "full disk": _fill_disk,
    "frozen disk": _freeze_disk,
    "silent": _silence,
    "broken": _break,
    "fails the rollback": partial(_spoil_rollback, Effect.FAILS),
    "breaks in the rollback": partial(_spoil_rollback, Effect.BREAKS),
    "hangs in the rollback": partial(_spoil_rollback, Effect.HANGS),
}
"""Fault injectors by name. Each makes a host stuck until `ScriptedHost.repair`."""
