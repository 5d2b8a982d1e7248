"""Random histories of rollouts: `python -m serfmp.sim.rollouts -seeds 1000`, or `-seed N` for the story of one.

Operators begin, double, interrupt, kill, resume and abort rollouts of the same name, while packets are lost, the
network is cut, agents restart, disks fill up or hang and clocks jump. Then the faults end, and one operator cleans up.
Throughout, these must hold, judged by what really happened on the nodes:

    once      no node runs twice for one ID
    window    at most `parallel` nodes are busy, and all canaries are ok before another node starts
    budget    a driver that knows of too many failures starts nothing, and no driver gets further than the window
    alone     two rollouts with a common tagged target never run on it, or anywhere, at the same time
    report    a state in a report is true, and only `ok` has ended a drain
    free      a node never holds a name after the end, and afterwards a new rollout gets all claims and completes
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Final

from serfmp.rollout import procedures
from serfmp.rollout.messages import (
    FAILURES,
    FINISHED,
    QUERY,
    RolloutPlan,
    RunState,
    StartRun,
    decode,
    decode_request,
    unpack_plan,
)
from serfmp.rollout.planning import RolloutOptions, make_plan, tagged_members
from serfmp.rollout.progress import RolloutProgress
from serfmp.rollout.records import RunRecord
from serfmp.rollout.steps import Procedure, RolloutQuery
from serfmp.sim.invariants import BrokenError
from serfmp.sim.network import Conditions, Network, Scheduler
from serfmp.sim.rollout_hosts import RolloutWorld, SimulatedCommand, SimulatedTagged, SimulatedTarget

FAULT_TIME: Final = 40.0
"""Seconds during which faults and operators act."""

COMMAND_TIME: Final = 2000.0
"""Seconds within which every command must end."""

TIMEOUT: Final = 15.0
FIRST_ID: Final = "00000000"


class RolloutHistory:
    """The history of one seed. `on_line` gets its story."""

    def __init__(self, seed: int, on_line: Callable[[str], None] | None = None) -> None:
        self._seed = seed
        self._on_line = on_line
        self._rng = rng = Random(seed)
        self._scheduler = scheduler = Scheduler()
        loss = rng.choice((0.0, 0.1, 0.3))
        conditions = Conditions(longest=0.3, loss=loss, duplicate=0.1, straggle=0.1, latest=3.0)
        self._network = Network(rng, conditions, scheduler)
        self._world = world = RolloutWorld(rng, scheduler, self._network, self._on_start, rng.choice((0.0, 0.0, 0.2)))
        self._tagged = [SimulatedTagged(world, f"{rng.randrange(100):02}-t{n}") for n in range(rng.randint(2, 7))]
        untagged = [SimulatedTarget(world, f"{rng.randrange(100):02}-s{n}") for n in range(rng.choice((0, 0, 2, 4)))]
        world.nodes = {node.name: node for node in (*self._tagged, *untagged)}
        self._plans: dict[str, RolloutPlan] = {}
        self._commands: list[SimulatedCommand] = []
        self._skipped: set[tuple[str, str]] = set()
        """Targets that an operator has skipped. That takes them out of window and budget."""
        self._aborted: set[str] = set()
        self._wiped: set[str] = set()
        self.counts: Counter[str] = Counter()
        """How often each fault, command and outcome has occurred."""

    def run(self) -> Counter[str]:
        """Return `counts`. Raise `BrokenError`."""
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
        for _ in range(rng.randrange(14)):
            self._scheduler.after(FAULT_TIME * rng.random() ** 2, rng.choice(actions))
        self._pass(FAULT_TIME + 45)
        self._wait_for_commands()
        self._network.conditions, self._world.failure_rate = Conditions(), 0.0
        self._pass(5)
        self._clean_up()
        return self.counts

    def _clean_up(self) -> None:
        for node in self._tagged:
            held = [rollout for rollout in node.ended if self._holds(rollout, node)]
            self._require(not held, f"free: {node.name} holds {held}, although it has confirmed their end")
        for rollout in list(self._plans):
            self._resume(rollout)
            self._wait_for_commands()
            if any(self._holds(rollout, node) for node in self._tagged):
                self._abort(rollout)
                self._wait_for_commands()
        self._pass(60)
        succeeded = self.counts["outcome ok"]
        self._begin(RolloutOptions(parallel="100%", timeout=TIMEOUT, gate=0))
        self._wait_for_commands()
        self._require(self.counts["outcome ok"] > succeeded, "free: the last rollout has not succeeded")
        for (rollout, name), run in self._world.runs.items():
            self._require(run.handler_runs <= 1, f"once: {name} ran {run.handler_runs} times for {rollout}")

    def _holds(self, rollout: str, node: SimulatedTagged) -> bool:
        return rollout in node.files and not decode(node.files[rollout], RunRecord).is_ended

    # --- operators ----------------------------------------------------------------------------------------------------

    def _begin(self, options: RolloutOptions | None = None) -> None:
        rng, members = self._rng, list(self._world.nodes.values())
        options = options or RolloutOptions(
            parallel=rng.choice((1, 2, 2, 3, "50%")),
            canary=rng.choice((0, 0, 1, 2)),
            max_failures=rng.choice((0, 1, 3, "100%")),
            timeout=TIMEOUT,
            drain=rng.choice((0.0, 1.0)),
            gate=rng.choice((0.0, 20.0)) if len(members) > len(self._tagged) else 20.0,
            reboot=len(members) == len(self._tagged) and not rng.randrange(4),
        )
        rollout = f"{len(self._plans):08x}"
        plan = self._plans[rollout] = make_plan(rollout, "deploy", rollout.encode(), options, members, "", 0.0)
        progress, command = RolloutProgress(plan), self._command(f"begins {plan}")
        self._watch(command, progress)
        command.drive(procedures.begin(progress, command), lambda: self._check_report(progress))

    def _resume(self, rollout: str = "") -> None:
        skip = [] if rollout or self._rng.randrange(5) else [self._rng.choice(list(self._world.nodes))]
        rollout = rollout or self._rng.choice(list(self._plans))
        self._skipped.update((rollout, node) for node in skip)
        command = self._command(f"resumes {rollout}, skipping {skip}")

        def procedure() -> Procedure[None]:
            packed = yield from procedures.find(rollout, tagged_members(self._tagged))
            progress = RolloutProgress(unpack_plan(packed), skip)
            self._watch(command, progress)
            yield from procedures.resume(progress, packed, command)
            self._check_report(progress)

        command.drive(procedure(), lambda: None)

    def _abort(self, rollout: str = "") -> None:
        rollout = rollout or self._rng.choice(list(self._plans))
        self._aborted.add(rollout)
        progress = RolloutProgress(self._plans[rollout])

        def procedure() -> Procedure[None]:
            if (yield from procedures.end(progress)):
                started = {node.name for node in self._tagged if self._has_started(rollout, node)}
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
            node.crash()
            reboots = not self._rng.randrange(3)
            self._scheduler.after(self._rng.choice((0.05, 3.0, 25.0)), lambda: node.restart(reboots=reboots))

    def _wipe(self) -> None:
        """Lose the disk of a node that has started, with the commands that run.

        Two other nodes remember a start, since a resume may skip one. If none did, there would be no guarantee.
        """
        started = [node for node in self._tagged if node.is_up and self._has_started(FIRST_ID, node)]
        if not self._wiped and len(self._plans) == 1 and len(started) >= 3:
            node = self._rng.choice(started)
            self._say(f"wipes the disk of {node.name}")
            self._wiped.add(node.name)
            for host in (node, *self._commands):
                host.crash()
            node.files.clear()
            node.ended.clear()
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
        node = self._rng.choice(self._tagged)
        self._say(f"fills or freezes the disk of {node.name}")
        node.disk_error, node.disk_delay = self._rng.choice(
            (("no space left on device", 0.0), ("", 3.0), ("timeout", 9.0))
        )

        def repair() -> None:
            node.disk_error, node.disk_delay = "", 0.0

        self._scheduler.after(self._rng.uniform(1, 15), repair)

    def _set_clock(self) -> None:
        host = self._rng.choice([*self._tagged, *self._commands])
        self._say(f"sets the clock of {host.name}")
        host.wall_offset += self._rng.uniform(-1e6, 1e6)

    # --- invariants ---------------------------------------------------------------------------------------------------

    def _on_start(self, rollout: str, node: str) -> None:
        self._say(f"starts {node} for {rollout}")
        plan, world = self._plans[rollout], self._world
        self._require(not world.truth(rollout, node).handler_runs, f"once: {node} runs again for {rollout}")
        for (other, name), run in world.runs.items():
            # An abort frees the nodes that are idle, and cannot hold back a query for a Serf agent that is on its way.
            if run.is_busy and other != rollout and not self._wiped:
                is_excused = {other, rollout} & self._aborted or {(other, name), (rollout, node)} & self._skipped
                is_same = name == node and node not in plan.untagged
                self._require(bool(is_excused) and not is_same, f"alone: {rollout} starts while {name} runs {other}")
        if (rollout, node) in self._skipped:
            return
        counted = [name for name in plan.targets if (rollout, name) not in self._skipped]
        busy = [name for name in counted if world.truth(rollout, name).is_busy]
        self._require(len(busy) < plan.parallel, f"window: {node} starts for {rollout} beside {busy}")
        earlier = counted[: counted.index(node)]
        not_ok = [name for name in earlier if not self._may_be_ok(rollout, name)]
        if node not in plan.targets[: plan.canary]:
            canaries = set(not_ok).intersection(plan.targets[: plan.canary])
            self._require(not canaries, f"window: {node} starts for {rollout} before the canaries {canaries} are ok")
        self._require(len(not_ok) < plan.parallel + plan.max_failures, f"budget: {node} starts after {not_ok}")

    def _watch(self, command: SimulatedCommand, progress: RolloutProgress) -> None:
        def on_query(query: RolloutQuery) -> None:
            if query.name != QUERY or isinstance(decode_request(query.payload), StartRun):
                counted = set(progress.plan.targets).difference(progress.skip)
                failed = [name for name in counted if progress.status(name).state in FAILURES]
                self._require(len(failed) <= progress.plan.max_failures, f"budget: a start is sent after {failed}")
                self._require(not command.is_interrupted, "budget: a start is sent after Ctrl-C")

        command.on_query = on_query

    def _may_be_ok(self, rollout: str, node: str) -> bool:
        run, task = self._world.truth(rollout, node), self._plans[rollout].task
        return run.has_succeeded and not run.is_busy and not run.is_drained and (run.has_rebooted or not task.reboot)

    def _has_started(self, rollout: str, node: SimulatedTagged) -> bool:
        return rollout in node.files and decode(node.files[rollout], RunRecord).state is not RunState.WAITING

    def _check_abort(self, rollout: str, started: set[str]) -> None:
        late = [node.name for node in self._tagged if node.name not in started and self._has_started(rollout, node)]
        self._require(not late, f"report: {late} started for {rollout} after all had confirmed its end")

    def _check_report(self, progress: RolloutProgress) -> None:
        report, rollout = progress.report(), progress.plan.task.id
        self._say(f"reports {report.outcome} for {rollout}: {dict(report.counts)} {report.problems}")
        self.counts[f"outcome {report.outcome}"] += 1
        for name, status in report.nodes.items():
            run, is_tagged = self._world.truth(rollout, name), name not in progress.untagged
            is_true = True
            if status.state is RunState.OK:
                is_true = self._may_be_ok(rollout, name)
            elif status.state in FINISHED and status.state is not RunState.UNKNOWN:
                is_drained = run.is_drained or not progress.plan.task.drain or status.state is RunState.INTERRUPTED
                is_true = not is_tagged or (
                    not run.is_busy and (run.has_failed or progress.plan.task.reboot) and is_drained
                )
            elif status.state is RunState.SKIPPED and progress.recorder(name) in progress.ended:
                is_true = not run.handler_runs or progress.recorder(name) in self._wiped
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
            raise BrokenError(f"{text}; repeat it with: python -m serfmp.sim.rollouts -seed {self._seed}")


def main(arguments: list[str] | None = None) -> int:
    """Run histories. Return 1 if an invariant did not hold."""
    parser = argparse.ArgumentParser(prog="python -m serfmp.sim.rollouts", description="Simulate rollouts with faults.")
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("-seed", "--seed", type=int, help="run the history of this seed, and print its story")
    mode.add_argument("-seeds", "--seeds", type=int, help="number of histories")
    options = parser.parse_args(arguments)
    seeds = range(options.seeds) if options.seed is None else [options.seed]
    counts: Counter[str] = Counter()
    failed = 0
    for done, seed in enumerate(seeds):
        if sys.stderr.isatty():
            sys.stderr.write(f"{done} of {len(seeds)}\r")
        try:
            counts += RolloutHistory(seed, None if options.seed is None else _write_line).run()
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
