"""Simulates random rollouts: `python -m tests.simulator.rollouts -seeds 1000`, or `-seed N` for the log of one.

Operators begin, overlap, interrupt, kill, resume, replace and abort rollouts of the same name, while packets are lost,
the network is cut, agents restart or leave, releases crash, disks fill up, hang or are cloned, and clocks jump. Then
the faults end, and one operator cleans up. Throughout, these must hold, judged by what really happened:

- once: no node runs twice for one ID
- window: at most `parallel` nodes are busy, and all canaries are ok before another node starts
- budget: a command that knows of too many failures starts nothing; failures exceed the limit by at most `parallel`
- alone: two rollouts never run at the same time if they share a target
- report: reported states are true, and a failed run leaves its node drained
- free: ending a rollout frees its name, and a rollout that has ended on any node blocks no new one
- serving: targets that are out of service go first, and no deploy takes down a service's last healthy instance
- healthy: once crashes of deployed nodes exceed the failure limit, no node starts and the rollout cannot succeed
- soak: no other node starts before the canaries have soaked, or before a person has ended the pause; without canaries,
  no node is ok before its own soak
- left: no command waits for a target that has left
- live: a good release ends as `ok` on all live nodes, although some are terminated early, or leave when done
- stop: a node that has acknowledged a rollout's end starts no handler, and stays busy only to finish a running one that
  was not killed
- states: a node changes its state only as `NEXT_STATES` allows
- word: `-list` and `-show` use the same word for a rollout's status
"""

from __future__ import annotations

import argparse
import math
import sys
import time
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Final

from serfmp.errors import UserError
from serfmp.rollout.driver import procedures, status_queries
from serfmp.rollout.driver.target import Phase
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import FINISHED, RELAPSE, EndRun, NodeStatus, RolloutPlan, RunState, decode, unpack_plan
from serfmp.rollout.node.run_store import StoredRun
from serfmp.rollout.planning import RolloutOptions, make_plan, orchestration_members
from serfmp.rollout.steps import Procedure
from tests.simulator.fleets import FleetHistory
from tests.simulator.invariants import BrokenError
from tests.simulator.network import Conditions, Network, Scheduler
from tests.simulator.rollbacks import RollbackHistory
from tests.simulator.rollout_hosts import (
    DETECTION,
    RolloutWorld,
    SimulatedCommand,
    SimulatedOrchestrationAgent,
)
from tests.simulator.rollout_watch import CLOCK_ERROR, DriverWatch

FAULT_TIME: Final = 40.0
"""Length, in seconds, of the phase with random faults and operator commands."""

COMMAND_TIME: Final = 2000.0
"""Seconds within which every command must end."""

TIMEOUT: Final = 15.0
FIRST_ID: Final = "00000000"

STOP_TIME: Final = 3.5
"""Seconds that a healthy node may take to become idle after its run is canceled, including final health checks."""


class RolloutHistory:
    """One seeded simulation of rollouts with random faults. `on_line` is called with each line of its log."""

    def __init__(self, seed: int, on_line: Callable[[str], None] | None = None) -> None:
        self._seed = seed
        self._on_line = on_line
        self._rng = rng = Random(seed)
        self._scheduler = scheduler = Scheduler()
        loss = rng.choice((0.0, 0.1, 0.3))
        conditions = Conditions(longest=0.3, loss=loss, duplicate=0.1, straggle=0.1, latest=3.0)
        self._network = Network(rng, conditions, scheduler)
        self._world = world = RolloutWorld(rng, scheduler, self._network, self._on_start, rng.choice((0.0, 0.0, 0.2)))
        self._agents = [
            SimulatedOrchestrationAgent(world, f"{rng.randrange(100):02}-t{n}") for n in range(rng.randint(2, 7))
        ]
        world.on_end, world.relapse_rate = self._on_end, rng.choice((0.0, 0.0, 0.4))
        world.nodes = {node.name: node for node in self._agents}
        for node in self._agents:
            node.offers = rng.choice((("web",), ("web",), ("web", "cache"), ()))
            node.healthy_at = math.inf if node.offers == ("web",) and not rng.randrange(4) else 0.0
        self._plans: dict[str, RolloutPlan] = {}
        self._commands: list[SimulatedCommand] = []
        self._skipped: set[tuple[str, str]] = set()
        """The (rollout ID, node) pairs that an operator skipped, exempt from concurrency and failure limits."""
        self._aborted: set[str] = set()
        self._wiped: set[str] = set()
        self._troubled: set[str] = set()
        """The nodes whose agent or disk has had a fault."""
        self._drivers: list[RolloutProgress] = []
        self.counts: Counter[str] = Counter()
        """How often each fault, command and outcome has occurred."""

    def run(self) -> Counter[str]:
        """Run the simulation. Return counts of faults, commands and outcomes, or raise `BrokenError` on a violation."""
        rng = self._rng
        self._begin()
        actions: list[Callable[[], None]] = [
            self._begin,
            self._resume,
            self._resume,
            self._stop_command,
            self._stop_command,
            self._abort,
        ]
        actions += [self._restart, self._restart, self._cut, self._fill_disk, self._set_clock, self._wipe, self._wipe]
        actions += [self._leave]
        for _ in range(rng.randrange(14)):
            self._scheduler.after(FAULT_TIME * rng.random() ** 2, rng.choice(actions))
        self._pass(FAULT_TIME + 45)
        self._wait_for_commands()
        self._network.conditions, self._world.failure_rate, self._world.relapse_rate = Conditions(), 0.0, 0.0
        self._pass(5)
        self._clean_up()
        return self.counts

    def _clean_up(self) -> None:
        for node in self._agents:
            polled = [rollout for rollout in node.ended if self._holds(rollout, node)]
            self._require(not polled, f"free: {node.name} holds {polled}, although it has confirmed their end")
        for rollout in list(self._plans):
            if not self._has_ended(rollout):
                self._resume(rollout)
                self._wait_for_commands()
            if not self._has_ended(rollout):
                self._abort(rollout)
                self._wait_for_commands()
        self._pass(60)
        self._command("compares the words").drive(self._compare_statuses(), lambda: None)
        self._wait_for_commands()
        succeeded = self.counts["outcome ok"]
        self._begin(RolloutOptions(parallel="100%", timeout=TIMEOUT, gate=0))
        self._wait_for_commands()
        self._require(self.counts["outcome ok"] > succeeded, "free: the last rollout has not succeeded")
        self._shrink()
        for (rollout, name), run in self._world.runs.items():
            self._require(run.handler_runs <= 1, f"once: {name} ran {run.handler_runs} times for {rollout}")
            self._require(not run.is_too_late, f"stop: {name} has begun after the end of {rollout}")

    def _shrink(self) -> None:
        """Deploy while one node is terminated before its turn, and another leaves after its run."""
        rng, nodes = self._rng, self._world.nodes
        self._pass(15)
        lost, *others = rng.sample(self._agents, len(self._agents))
        canary = rng.randrange(2)
        # Without a payload, because a deploy would refuse to take the last instance.
        options = RolloutOptions(nodes=[r".*-t\d+"], canary=canary, soak=rng.choice((0, 5)), timeout=TIMEOUT, gate=20)
        if rng.randrange(2):
            self._terminate(lost)
            self._pass(rng.uniform(0, 2 * DETECTION))
        self._begin(options)
        progress = self._drivers[-1]
        while not progress.has_started and self._commands[-1].is_up:
            self._pass(0.05)
        if lost.name in progress.plan.targets[2:]:
            self._terminate(lost)
        while self._commands[-1].is_up:
            self._pass(0.5)
            if len(others) > 1 and progress.targets[others[0].name].stored.state is RunState.OK:
                self._terminate(others[0], leaves=True)
        report = progress.report()
        missed = [name for name, one in report.nodes.items() if nodes[name].is_up and one.state is not RunState.OK]
        self._require(report.outcome == "ok" and not missed, f"live: {report.outcome}, {missed}, {report.problems}")

    def _terminate(self, node: SimulatedOrchestrationAgent, *, leaves: bool = False) -> None:
        if node.is_up:
            self._say(f"terminates {node.name}")
            node.crash()
            node.has_left = leaves

    def _has_ended(self, rollout: str) -> bool:
        return any(rollout in node.files and not self._holds(rollout, node) for node in self._agents)

    def _holds(self, rollout: str, node: SimulatedOrchestrationAgent) -> bool:
        return rollout in node.files and not decode(node.files[rollout], StoredRun).is_ended

    # --- operators ----------------------------------------------------------------------------------------------------

    def _begin(self, options: RolloutOptions | None = None) -> None:
        rng, members = self._rng, self._world.members()
        payload = b"" if options else b"release %d" % len(self._plans)
        replaces = options is None and bool(self._plans) and not rng.randrange(3)
        rollout = f"{len(self._plans):08x}"
        try:
            plan = make_plan(rollout, "deploy", payload, options or self._choose_options(), members, "", 0.0)
        except UserError:  # no live member has the service
            return
        self._plans[rollout] = plan
        self._check_order(plan)
        self._world.idle[rollout] = self._find_idle(plan)
        if replaces:
            self._aborted.add(rollout)
        progress, command = RolloutProgress(plan), self._command(f"{'replaces with' if replaces else 'begins'} {plan}")
        self._watch(command, progress, is_first=True)
        procedure = procedures.begin(progress, command, replace=replaces, kill=replaces and not rng.randrange(2))
        command.drive(procedure, lambda: self._check_report(progress))

    def _choose_options(self) -> RolloutOptions:
        rng = self._rng
        canary, gate = rng.choice((0, 0, 1, 2)), rng.choice((0.0, 20.0, 20.0, 20.0))
        ending = rng.choice(("", "", "", "", "reboot", "restart")) if gate else ""
        return RolloutOptions(
            parallel=rng.choice((1, 2, 2, 3, "50%")),
            canary=canary,
            max_failures=rng.choice((0, 1, 3, "100%")),
            timeout=TIMEOUT,
            drain=rng.choice((0.0, 1.0, 9.0)),
            gate=gate,
            reboot=ending == "reboot",
            restart=ending == "restart",
            service="web" if all(node.offers for node in self._agents) and rng.randrange(2) else "",
            soak=rng.choice((0.0, 20.0) if canary else (0.0, 0.0, 0.0, 2.0)) if gate else 0.0,
            pause=bool(canary) and not rng.randrange(4),
        )

    def _resume(self, rollout: str = "") -> None:
        skip = [] if rollout or self._rng.randrange(5) else [self._rng.choice(list(self._world.nodes))]
        rollout = rollout or self._rng.choice(list(self._plans))
        self._skipped.update((rollout, node) for node in skip)
        command = self._command(f"resumes {rollout}, skipping {skip}")

        def procedure() -> Procedure[None]:
            packed = yield from status_queries.find(rollout, orchestration_members(self._world.members()))
            progress = RolloutProgress(unpack_plan(packed), skip)
            self._watch(command, progress)
            yield from procedures.resume(progress, command)
            self._check_report(progress)

        command.drive(procedure(), lambda: None)

    def _abort(self, rollout: str = "") -> None:
        rollout = rollout or self._rng.choice(list(self._plans))
        self._aborted.add(rollout)
        progress, kill = RolloutProgress(self._plans[rollout]), not self._rng.randrange(2)

        def procedure() -> Procedure[None]:
            if (yield from procedures.abort(progress, kill=kill)):
                started = {node.name for node in self._agents if self._has_started(rollout, node)}
                self._scheduler.after(10, lambda: self._check_abort(rollout, started))

        self._command(f"aborts {rollout}").drive(procedure(), lambda: self._check_report(progress))

    def _stop_command(self) -> None:
        if running := [command for command in self._commands if command.is_up]:
            command = self._rng.choice(running)
            if self._rng.randrange(3):
                self._say(f"kills the command on {command.name}")
                command.crash()
            else:
                self._say(f"interrupts the command on {command.name}")
                command.is_interrupted = True

    def _command(self, text: str) -> SimulatedCommand:
        command = SimulatedCommand(self._world, self._rng.choice(list(self._world.nodes)))
        self._commands.append(command)
        self._say(f"{text} on {command.name}")
        return command

    # --- faults -------------------------------------------------------------------------------------------------------

    def _restart(self) -> None:
        node = self._rng.choice(list(self._world.nodes.values()))
        if node.is_up:
            self._say(f"restarts {node.name}")
            self._troubled.add(node.name)
            node.crash()
            reboots = not self._rng.randrange(3)
            self._scheduler.after(self._rng.choice((0.05, 3.0, 25.0)), lambda: node.restart(reboots=reboots))

    def _leave(self) -> None:
        node = self._rng.choice(self._agents)
        if node.is_up:
            self._say(f"removes {node.name}, which leaves")
            self._troubled.add(node.name)
            node.crash()
            node.has_left = True
            self._scheduler.after(self._rng.uniform(10, 40), node.restart)

    def _wipe(self) -> None:
        """Erase the rollout records of a node that has begun deploying, and kill every running rollout command.

        The node may restart with another node's records, like a cloned machine.
        """
        started = [node for node in self._agents if node.is_up and self._has_started(FIRST_ID, node)]
        if not self._wiped and len(self._plans) == 1 and started:
            node, original = self._rng.choice(started), self._rng.choice(self._agents)
            self._say(f"wipes the disk of {node.name}, and copies that of {original.name}")
            self._wiped.add(node.name)
            self._troubled.add(node.name)
            for host in (node, *self._commands):
                host.crash()
            node.files.clear()
            node.ended.clear()
            node.files.update(original.files)
            self._scheduler.after(15, node.restart)

    def _cut(self) -> None:
        names = list(self._world.nodes)
        side = self._rng.sample(names, self._rng.randint(1, len(names) // 2))
        self._say(f"cuts off {side}")
        self._network.cut(side, set(names).difference(side))
        if self._rng.randrange(3):
            self._network.cut(set(names).difference(side), side)
        self._scheduler.after(self._rng.uniform(1, 40), self._network.heal)

    def _fill_disk(self) -> None:
        node = self._rng.choice(self._agents)
        self._say(f"fills or freezes the disk of {node.name}")
        self._troubled.add(node.name)
        node.disk_error, node.disk_delay = self._rng.choice(
            (("no space left on device", 0.0), ("", 3.0), ("timeout", 9.0))
        )

        def repair() -> None:
            node.disk_error, node.disk_delay = "", 0.0

        self._scheduler.after(self._rng.uniform(1, 15), repair)

    def _set_clock(self) -> None:
        host = self._rng.choice([*self._agents, *self._commands])
        self._say(f"sets the clock of {host.name}")
        host.wall_offset += self._rng.uniform(-1e6, 1e6)

    # --- invariants ---------------------------------------------------------------------------------------------------

    def _on_start(self, rollout: str, node: str) -> None:
        self._say(f"starts {node} for {rollout}")
        plan, world = self._plans[rollout], self._world
        self._require(not world.truth(rollout, node).handler_runs, f"once: {node} runs again for {rollout}")
        for (other, name), run in world.runs.items():
            # An abort frees the nodes that are idle.
            if run.is_busy and other != rollout and not self._wiped:
                is_given_up = self._is_given_up(other, name) or self._is_given_up(rollout, node)
                shared = set(plan.targets).intersection(self._plans[other].targets)
                is_excused = {other, rollout} & self._aborted or is_given_up or not shared
                self._require(bool(is_excused) and name != node, f"alone: {rollout} starts while {name} runs {other}")
        if self._is_given_up(rollout, node):
            return
        counted = [name for name in plan.targets if name == node or not self._is_given_up(rollout, name)]
        busy = [name for name in counted if world.truth(rollout, name).is_busy]
        self._require(len(busy) < plan.parallel, f"window: {node} starts for {rollout} beside {busy}")
        # A driver puts the last instance behind a host that has crashed, which also changes the canaries.
        moved = {name for one in self._drivers if one.plan.task.id == rollout for name in one.moved}
        earlier = [name for name in counted[: counted.index(node)] if name not in moved]
        not_ok = [name for name in earlier if not self._may_be_ok(rollout, name)]
        unused = (name for progress in self._drivers for name, one in progress.targets.items() if one.is_unused)
        idle = world.idle[rollout].union(unused)
        if len(set(earlier) - idle) >= plan.canary:  # otherwise it may be a canary in the place of another
            canaries = set(not_ok).intersection(plan.targets[: plan.canary]) - idle
            self._require(not canaries, f"window: {node} starts for {rollout} before the canaries {canaries} are ok")
        self._require(len(not_ok) < plan.parallel + plan.max_failures, f"budget: {node} starts after {not_ok}")

    def _is_given_up(self, rollout: str, node: str) -> bool:
        """Return whether a rollout skipped a node or considers it gone, so that it does not count toward `parallel`."""
        drivers = (one for one in self._drivers if one.plan.task.id == rollout and node in one.targets)
        targets = [progress.targets[node] for progress in drivers]
        is_gone = any(
            one.phase is Phase.ABSENT or (one.judged or NodeStatus()).state is RunState.UNKNOWN for one in targets
        )
        return (rollout, node) in self._skipped or is_gone

    def _watch(self, command: SimulatedCommand, progress: RolloutProgress, *, is_first: bool = False) -> None:
        self._drivers.append(progress)
        DriverWatch(command, progress, self._require, is_first=is_first)

    def _may_be_ok(self, rollout: str, node: str) -> bool:
        run, task = self._world.truth(rollout, node), self._plans[rollout].task
        has_returned = run.has_restarted if task.restart else run.has_rebooted or not task.reboot
        return run.has_succeeded and not run.is_busy and not run.is_drained and has_returned

    def _find_idle(self, plan: RolloutPlan) -> set[str]:
        """Return the targets that get no traffic while others do. Empty if the rollout skips health checks."""
        serving = {one.name for one in self._agents if one.tags.get("svc.web") == "80"}.intersection(plan.targets)
        return set(plan.targets) - serving if serving and plan.task.gate else set()

    def _check_order(self, plan: RolloutPlan) -> None:
        down = {
            node.name
            for node in self._agents
            if (node.is_drained and node.offers) or any(plan.task.service in {"", name} for name in node.failing())
        }
        flags = [name not in down for name in plan.targets]
        self._require(flags == sorted(flags), f"serving: {down} are out of service, but the order is {plan.targets}")

    def _on_end(self, request: EndRun, node: str) -> None:
        run = self._world.truth(request.id, node)

        def check() -> None:
            self._require(
                not run.is_busy or node in self._troubled, f"stop: {node} is busy after the end of {request.id}"
            )

        if run.is_busy and (request.kill or not run.is_in_handler) and not self._plans[request.id].task.reboot:
            self._scheduler.after(STOP_TIME, check)

    def _compare_statuses(self) -> Procedure[None]:
        summaries, _ = yield from status_queries.list_all(orchestration_members(self._world.members()))
        for summary in summaries:
            progress = RolloutProgress(self._plans[summary.task.id])
            yield from status_queries.refresh(progress, progress.plan.participants)
            shown = progress.report().status
            self._require(
                shown is summary.status, f"word: {summary.task.id} is {shown}, and listed as {summary.status}"
            )

    def _has_started(self, rollout: str, node: SimulatedOrchestrationAgent) -> bool:
        return rollout in node.files and decode(node.files[rollout], StoredRun).state is not RunState.WAITING

    def _check_abort(self, rollout: str, started: set[str]) -> None:
        late = [node.name for node in self._agents if node.name not in started and self._has_started(rollout, node)]
        self._require(not late, f"report: {late} started for {rollout} after all had confirmed its end")

    def _check_report(self, progress: RolloutProgress) -> None:
        report, rollout = progress.report(), progress.plan.task.id
        self._say(f"reports {report.outcome} for {rollout}: {dict(report.counts)} {report.problems}")
        self.counts[f"outcome {report.outcome}"] += 1
        self.counts[f"status {report.status}"] += 1
        for name, status in report.nodes.items():
            run = self._world.truth(rollout, name)
            is_true = True
            if status.state is RunState.OK:
                is_true = self._may_be_ok(rollout, name)
                soaked = run.passed_at - run.ended_at
                self._require(soaked >= progress.plan.task.gate_soak * CLOCK_ERROR, f"soak: {name} is ok too early")
            elif status.state is RunState.UNHEALTHY and run.began_broken:
                is_true = True  # if all its services failed before, the node may not know which one is meant
            elif status.detail.startswith(RELAPSE):
                # Another rollout may have begun, and a driver cannot tell a lost response from a failure.
                is_true = run.has_failed or len(self._plans) > 1 or bool(progress.targets[name].judged)
            elif status.state in FINISHED and status.state is not RunState.UNKNOWN:
                is_drained = run.is_drained or not progress.plan.task.drain or status.state is RunState.INTERRUPTED
                is_true = not run.is_busy and (run.has_failed or progress.plan.task.reboot) and is_drained
            elif (
                status.state is RunState.SKIPPED
                and progress.targets[name].phase is not Phase.ABSENT
                and name in progress.ended
            ):
                is_true = not run.handler_runs or name in self._wiped
            self._require(is_true, f"report: {name} is {status.state} in {rollout}, but {run}")

    # --- time and story -----------------------------------------------------------------------------------------------

    def _pass(self, seconds: float) -> None:
        end = self._scheduler.now + seconds
        while self._scheduler.step(end):
            pass

    def _wait_for_commands(self) -> None:
        end = self._scheduler.now + COMMAND_TIME
        while any(command.is_up for command in self._commands):
            self._require(self._scheduler.step(end), "free: a command does not end")

    def _say(self, text: str) -> None:
        self.counts[text.partition(" ")[0]] += 1
        if self._on_line is not None:
            self._on_line(f"{self._scheduler.now:9.3f}  {text}")

    def _require(self, condition: bool, text: str) -> None:
        if not condition:
            raise BrokenError(f"{text}; repeat it with: python -m tests.simulator.rollouts -seed {self._seed}")


def main(arguments: list[str] | None = None) -> int:
    """Run the rollout simulations. Return 1 if an invariant was violated."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulator.rollouts", description="Simulate rollouts with faults."
    )
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("-seed", "--seed", type=int, help="run the history of this seed, and print its story")
    mode.add_argument("-seeds", "--seeds", type=int, help="number of histories")
    parser.add_argument("-keep", "--keep", action="store_true", help="simulate a changing fleet with kept releases")
    parser.add_argument("-rollback", "--rollback", action="store_true", help="simulate rollbacks past stuck hosts")
    options = parser.parse_args(arguments)
    history = RollbackHistory if options.rollback else FleetHistory if options.keep else RolloutHistory
    seeds = range(options.seeds) if options.seed is None else [options.seed]
    counts: Counter[str] = Counter()
    failed = 0
    for done, seed in enumerate(seeds):
        if sys.stderr.isatty():
            sys.stderr.write(f"{done} of {len(seeds)}\r")
        try:
            counts += history(seed, None if options.seed is None else _write_line).run()
        except BrokenError as fault:
            failed += 1
            _write_line(str(fault))
    _write_line(", ".join(f"{name}: {number}" for name, number in sorted(counts.items())))
    _write_line(f"{failed} of {len(seeds)} failed ({time.process_time():.0f} s of CPU time)")
    return 1 if failed else 0


def _write_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")


if __name__ == "__main__":
    sys.exit(main())
