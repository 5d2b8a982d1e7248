"""Simulates `-keep` deploys under random faults. Run it with `python -m tests.simulator.rollouts -keep`.

The fleet has 2 to 10 web hosts, and a load balancer that is never a target. Operators deploy, pause, resume, skip,
replace and roll back, while hosts come, go and return, agents and commands are killed, and the network is partitioned.
These invariants must hold:

- kept: a release is stored only after succeeding on every required target; a rollback needs only one success, provided
  that it stays within -max-failures
- later: a host never automatically installs a release from which it was excluded, or one older than its last deploy
- turn: hosts that handle traffic and can reach each other update one at a time, and only while another host is serving
- clone: without faults, a new host serves its image's release for at most 3 s if another serves the desired one
- restore: a failed attempt does not keep the last healthy instance drained
- converge: after the faults, each live host has the desired release, unless an operator has decided otherwise
- view: the report on the desired release lists exactly the hosts that lack it
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from serfmp.errors import UserError
from serfmp.rollout.desired_release import DesiredRelease, report_on
from serfmp.rollout.driver import procedures, rollback
from serfmp.rollout.driver.target import Phase
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import ListRuns, RolloutPlan
from serfmp.rollout.node.catch_up import ARRIVAL_TIME
from serfmp.rollout.planning import RolloutOptions, make_plan
from serfmp.rollout.steps import GATHER_TIME, Gather
from tests.simulator.invariants import BrokenError
from tests.simulator.network import Conditions, Network, Scheduler
from tests.simulator.rollout_hosts import DETECTION, RolloutWorld, SimulatedCommand, SimulatedOrchestrationAgent

FAULT_TIME: Final = 150.0
"""Length, in seconds, of the phase with random faults and operator commands."""

CALM_TIME: Final = 900.0
"""Seconds allowed for all hosts to reach the right release once fault injection stops. Includes retry delays."""

FLEET_LIMIT: Final = 10
NAME: Final = "deploy"
BALANCER: Final = "lb"

NOTICE_TIME: Final = DETECTION + 2.0
"""Seconds after a fault during which a host may act on a stale view."""

CLONE_TIME: Final = 3.0
"""Seconds for which a new host may serve the release baked into its machine image."""

IMAGE: Final = b"image"


class FleetHistory:
    """One seeded simulation of deploys to a changing fleet, with random faults. `on_line` receives each log line."""

    def __init__(self, seed: int, on_line: Callable[[str], None] | None = None) -> None:
        self._seed = seed
        self._on_line = on_line
        self._rng = rng = Random(seed)
        self._scheduler = scheduler = Scheduler()
        conditions = Conditions(longest=0.3, loss=rng.choice((0.0, 0.1)), duplicate=0.1)
        self._network = Network(rng, conditions, scheduler)
        self._world = world = RolloutWorld(rng, scheduler, self._network, self._on_start, rng.choice((0.0, 0.0, 0.1)))
        world.on_keep = self._on_keep
        self._balancer = world.nodes[BALANCER] = SimulatedOrchestrationAgent(world, BALANCER)
        self._balancer.offers = ()
        self._webs: list[SimulatedOrchestrationAgent] = []
        self._terminated: set[str] = set()
        self._plans: dict[str, RolloutPlan] = {}
        self._commands: list[SimulatedCommand] = []
        self._desired: dict[str, DesiredRelease] = {}
        """The releases that were stored, by ID."""
        self._passed_over: dict[str, set[str]] = {}
        """Maps each rollback's ID to the hosts that it missed, which must install its release later."""
        self._in_turn: dict[str, str] = {}
        """The ID of each host's last self-started deploy that began while the host had traffic."""
        self._troubled_at = 0.0
        self._uncovered_at = 0.0
        """The last time at which no serving host knew itself to be up to date."""
        self._clones: dict[str, float] = {}
        """Join time of each new host that must stop serving its preinstalled release within `CLONE_TIME`."""
        self._available_at = 0.0
        """The last time at which failed installs were not keeping every healthy host out of service."""
        self._runs: defaultdict[str, list[str]] = defaultdict(list)
        """The IDs of each host's deploys, oldest first."""
        self.counts: Counter[str] = Counter()
        for _ in range(rng.randint(2, 6)):
            self._add_web()

    def run(self) -> Counter[str]:
        """Run the simulation. Return counts of actions and outcomes, or raise `BrokenError` on a violation."""
        actions = [self._deploy, self._deploy, self._resume, self._resume, self._kill_command, self._divide]
        actions += [self._add_web, self._add_web, self._terminate, self._suspend, self._suspend, self._restart]
        self._spread()
        self._send_requests()
        self._deploy()
        for _ in range(self._rng.randrange(5, 25)):
            self._scheduler.after(FAULT_TIME * self._rng.random(), self._rng.choice(actions))
        self._pass(FAULT_TIME + 130)
        self._network.conditions, self._world.failure_rate = Conditions(), 0.0
        self._wait_for_commands()
        self._check_convergence()
        # Whatever has happened, one command brings all to one release, and later hosts too.
        self._add_web()
        self._deploy(RolloutOptions(service="web", drain=1, force=True, keep=True))
        self._wait_for_commands()
        self._add_web()
        self._pass(60)
        installed = {web.name: web.installed for web in self._living()}
        self._require(set(installed.values()) == {max(self._plans).encode()}, f"converge: at the end, {installed}")
        return self.counts

    def _living(self) -> list[SimulatedOrchestrationAgent]:
        return [web for web in self._webs if web.is_up]

    def _spread(self) -> None:
        """Simulate key-value replication: every 3 s, each host copies a random peer's releases."""
        hosts = [self._balancer, *self._living()]
        for host in hosts:
            self._compare(host, self._rng.choice(hosts))
        self._scheduler.after(3.0, self._spread)

    def _compare(self, host: SimulatedOrchestrationAgent, peer: SimulatedOrchestrationAgent) -> None:
        if host.is_up and peer.is_current and peer is not host and self._world.can_reach(host.name, peer.name):
            for release in peer.releases.values():
                if host.releases.get(release.name) != release:
                    host.receive_release(release)
            if not host.is_current:
                host.is_current, host.synchronized_at = True, self._scheduler.now

    # --- operators ----------------------------------------------------------------------------------------------------

    def _deploy(self, options: RolloutOptions | None = None) -> None:
        rng, rollout = self._rng, f"{len(self._plans):08x}"
        canary = rng.randrange(2)
        options = options or RolloutOptions(
            service="web",
            drain=rng.choice((1.0, 4.0)),
            gate=20,
            timeout=40,
            parallel=rng.choice((1, 2, "50%")),
            canary=canary,
            pause=bool(canary) and not rng.randrange(3),
            skip=() if rng.randrange(6) else [rng.choice(self._webs).name],
            keep=bool(rng.randrange(5)),
        )
        desired, members = self._balancer.releases.get(NAME), self._world.members(BALANCER)
        try:
            plan = make_plan(
                rollout, NAME, rollout.encode(), options, members, "", 0.0, follows=desired.serial if desired else 0
            )
        except UserError:  # no host is alive
            return
        if not (options.canary or options.force or rng.randrange(2)):
            plan = rollback.convert(plan, (), desired)
            self.counts["rolls back"] += 1
        if not self._world.find_doubt(BALANCER):
            self._plans[rollout] = plan
            progress, command = RolloutProgress(plan), self._command(f"deploys {rollout} with {options}")
            command.drive(procedures.begin(progress, command, replace=True), partial(self._report, progress))

    def _resume(self) -> None:
        skip = [] if self._rng.randrange(4) else [self._rng.choice(self._webs).name]
        progress = RolloutProgress(self._plans[max(self._plans)], skip)
        command = self._command(f"resumes {max(self._plans)}, skipping {skip}")
        command.drive(procedures.resume(progress, command), partial(self._report, progress))

    def _command(self, text: str) -> SimulatedCommand:
        self._say(text)
        self._commands.append(SimulatedCommand(self._world, BALANCER))
        return self._commands[-1]

    def _report(self, progress: RolloutProgress) -> None:
        report, task = progress.report(), progress.plan.task
        self._say(f"reports {report.outcome} for {task.id}: {dict(report.counts)} {report.problems}")
        self.counts["takes in"] += len(progress.plan.targets) > task.size
        self._require(task.id in self._desired or not (task.keep and report.outcome == "ok"), f"kept: {task.id} is not")

    def _kill_command(self) -> None:
        if running := [command for command in self._commands if command.is_up]:
            self._say("kills a command")
            self._rng.choice(running).crash()

    # --- the fleet ----------------------------------------------------------------------------------------------------

    def _add_web(self) -> None:
        """Add a web host, whose machine image has either no release or an old, working release."""
        if len(self._webs) - len(self._terminated) < FLEET_LIMIT:
            web = SimulatedOrchestrationAgent(self._world, f"{self._rng.randrange(100):02}-web{len(self._webs)}")
            web.is_current, web.healthy_at = False, self._rng.choice((0.0, float("inf"))) if self._plans else 0.0
            web.installed = b"" if web.healthy_at else IMAGE
            if self._rng.randrange(3):
                self._clones[web.name] = self._scheduler.now
            else:  # it has served elsewhere, as before a merge of clusters, and needs its turn
                web.is_current = True
            self._scheduler.after(self._rng.random(), partial(self._compare, web, self._balancer))  # its seed
            self._webs.append(web)
            self._world.nodes[web.name] = web
            if self._world.apart:
                self._cut()
            self._say(f"adds {web.name}")

    def _stop(self, verb: str) -> SimulatedOrchestrationAgent | None:
        if not self._living():
            return None
        web = self._rng.choice(self._living())
        self._say(f"{verb} {web.name}")
        web.crash()
        web.is_current, web.has_left, self._troubled_at = False, not self._rng.randrange(2), self._scheduler.now
        return web

    def _terminate(self) -> None:
        if web := self._stop("terminates"):
            self._terminated.add(web.name)

    def _suspend(self) -> None:
        if web := self._stop("suspends"):
            self._scheduler.after(self._rng.choice((60.0, 120.0)) - self._scheduler.now % 60, web.restart)

    def _restart(self) -> None:
        if web := self._stop("restarts"):
            self._scheduler.after(self._rng.choice((0.05, 3.0)), web.restart)

    def _divide(self) -> None:
        if self._world.apart or not self._living():
            return
        side = self._rng.sample(self._living(), self._rng.randint(1, (len(self._living()) + 1) // 2))
        self._world.apart, self._troubled_at = frozenset(web.name for web in side), self._scheduler.now
        self._say(f"divides {sorted(self._world.apart)} from the others")
        self._cut()
        self._scheduler.after(self._rng.uniform(5, 60), self._heal)

    def _cut(self) -> None:
        side, others = self._world.apart, self._world.nodes.keys() - self._world.apart
        self._network.cut(side, others)
        self._network.cut(others, side)

    def _heal(self) -> None:
        self._world.apart, self._troubled_at = frozenset(), self._scheduler.now
        self._network.heal()

    # --- invariants ---------------------------------------------------------------------------------------------------

    def _send_requests(self) -> None:
        """Send a request to each host in the balancer, and count the responses by release."""
        world, now, release = self._world, self._scheduler.now, self._balancer.releases.get(NAME)
        serving = [web for web in self._living() if web.tags["svc.web"] == "80"]
        if serving or not any(map(self._is_kept_drained, self._living())):
            self._available_at = now
        self._require(now < self._available_at + NOTICE_TIME, "restore: all healthy hosts are drained")
        kinds = {IMAGE: "an image's", release.payload: "the kept"} if release else {}
        if not any(kinds.get(web.installed) == "the kept" and web.releases.get(NAME) == release for web in serving):
            self._uncovered_at = now
        has_faults = world.apart or self._network.conditions.loss or now < self._troubled_at + NOTICE_TIME
        if has_faults or now < self._uncovered_at + NOTICE_TIME:
            self._clones.clear()
        for web in serving if release else ():
            self.counts[f"requests to {kinds.get(web.installed, 'another')} release"] += 1
            if web.installed == IMAGE and web.name in self._clones:
                self.counts["requests to arriving clones"] += 1
                self._require(now <= self._clones[web.name] + CLONE_TIME, f"clone: {web.name} serves its image")
        has_new_clones = any(now <= joined_at + CLONE_TIME for joined_at in self._clones.values())
        self._scheduler.after(0.25 if has_new_clones else 2.0, self._send_requests)

    def _is_kept_drained(self, web: SimulatedOrchestrationAgent) -> bool:
        runs = self._runs[web.name]
        task = self._world.tasks[runs[-1]] if runs else None
        if task is None or not task.catches_up or not web.is_current or web.failing():
            return False
        run = self._world.truth(task.id, web.name)
        return run.has_failed and not run.is_busy

    def _on_keep(self, progress: RolloutProgress, release: DesiredRelease) -> None:
        self._say(f"keeps {release.id}")
        self._desired[release.id] = release
        self._passed_over[release.id] = set(progress.find(Phase.PASSED_OVER))
        missed = [name for name in progress.counted if not self._world.truth(release.id, name).has_succeeded]
        tolerated = min(progress.plan.max_failures, len(progress.counted) - 1)
        self._require(len(missed) <= tolerated, f"kept: {release.id} is stored without {missed}")

    def _on_start(self, run: str, name: str) -> None:
        world = self._world
        self._runs[name].append(run)
        release = self._desired.get(world.tasks[run].catches_up)
        if release is None:
            self._say(f"starts {name} for {run}")
            return
        self._say(f"catches up: {name} with {release.id}, as {run}")
        later = self._find_later(name, release)
        self._require(not later, f"later: {name} goes back from {later} to {release.id}")
        self._require(name not in release.skipped, f"later: {name} was skipped in {release.id}")
        if world.nodes[name].tags["svc.web"] != "80":
            return
        if any(web.name == name and web.seconds_in_cluster() < ARRIVAL_TIME + GATHER_TIME for web in self._webs):
            self.counts["arrivals"] += 1
            return
        self.counts["turns"] += 1
        self._in_turn[name] = run
        if self._scheduler.now < self._troubled_at + NOTICE_TIME:
            return
        others = [web for web in self._living() if web.name != name and world.can_reach(name, web.name)]
        busy = [web.name for web in others if world.truth(self._in_turn.get(web.name, ""), web.name).is_busy]
        self._require(not busy, f"turn: {name} begins beside {busy}")
        self._require(any(web.tags["svc.web"] == "80" for web in others), f"turn: {name} is the last instance")

    def _find_later(self, name: str, release: DesiredRelease) -> list[str]:
        """Return the IDs of the rollouts that ran on the host `name` and are newer than `release`."""
        later = [one for one in self._plans if one > release.id and self._world.truth(one, name).handler_runs]
        # Rollouts without a common target can run concurrently. Then the one that ends last is the later one.
        # That also holds for a host that was busy with the other one, so that a rollback passed over it.
        is_passed_over = name in self._passed_over[release.id]
        targets = set() if is_passed_over else set(self._plans[release.id].targets)
        plans = map(self._plans.__getitem__, later)
        return [plan.task.id for plan in plans if release.precedes(plan.task) or targets.intersection(plan.targets)]

    def _check_convergence(self) -> None:
        release = self._balancer.releases.get(NAME)
        if release is None:
            return

        def find_behind() -> list[SimulatedOrchestrationAgent]:
            excused = [name for rollout, name in self._world.runs if rollout in self._plans and rollout > release.id]
            # Of two commands that begin together, the first may replace the second.
            others = self._plans.keys() - {release.id}
            excused += [name for name, runs in self._runs.items() if release.id in runs and runs[-1] in others]
            behind = [web for web in self._living() if web.installed != release.payload]
            return [web for web in behind if web.name not in excused and web.name not in release.skipped]

        for _ in range(2):  # otherwise the last instance may wait forever
            self._add_web()
        end = self._scheduler.now + CALM_TIME
        while (find_behind() or any(map(_is_catching_up, self._living()))) and self._scheduler.now < end:
            self._pass(10)
        self._pass(30)
        gather = Gather([ListRuns()], [web.name for web in self._living()])
        self._command("asks for the kept release").drive((step for step in [gather]), lambda: None)
        self._wait_for_commands()
        lacking = report_on(release, self._world.members(), gather.replies).lacking
        behind = {web.name: lacking.get(web.name) for web in find_behind()}
        self._require(not behind, f"converge: {behind} lack {release.id}")
        missed = [web.name for web in self._living() if web.installed != release.payload and web.name not in lacking]
        self._require(not missed, f"view: {missed} lack {release.id}, and are not named")
        false = {name: one for name, one in lacking.items() if one.state not in {"later", "skipped"}}
        self._require(not false, f"view: {false} are named")

    # --- time and story -----------------------------------------------------------------------------------------------

    def _pass(self, seconds: float) -> None:
        end = self._scheduler.now + seconds
        while self._scheduler.step(end):
            pass

    def _wait_for_commands(self) -> None:
        end = self._scheduler.now + CALM_TIME
        while any(command.is_up for command in self._commands):
            self._require(self._scheduler.step(end), "converge: a command does not end")

    def _say(self, text: str) -> None:
        self.counts[text.partition(" ")[0]] += 1
        if self._on_line is not None:
            self._on_line(f"{self._scheduler.now:9.3f}  {text}")

    def _require(self, condition: bool, text: str) -> None:
        if not condition:
            raise BrokenError(f"{text}; repeat it with: python -m tests.simulator.rollouts -keep -seed {self._seed}")


def _is_catching_up(web: SimulatedOrchestrationAgent) -> bool:
    return not web.is_current or any(one.is_behind for one in web.catch_up.standings())
