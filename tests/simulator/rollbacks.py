"""Simulates rollbacks under random faults. `python -m tests.simulator.rollouts -rollback` runs them.

A fleet of 4 to 12 hosts runs a bad release that was deployed with `-keep`. One host may be stuck, another rollout may
be under way, and packets may get lost. The operator may first mistype the version, or kill the command. These must
hold:

- alone: a host runs one rollout at a time, and never runs the same rollout twice
- serving: a rollback never takes the last host out of service
- typo: a mistyped version never becomes the desired release, and reaches at most two hosts even if retried
- honest: a rollback is `ok` only if every host has the good release, and otherwise names the stuck host
- progress: in bounded time, the good version reaches the healthy hosts and becomes the desired release; once the stuck
  host is repaired, it catches up automatically
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Final

from serfmp.rollout.driver.rollback import PATIENCE
from serfmp.rollout.messages import RunState
from serfmp.rollout.progress import RolloutOutcome, RolloutReport
from serfmp.rollout.steps import GATHER_TIME
from tests.simulator.invariants import BrokenError
from tests.simulator.network import Conditions
from tests.simulator.stuck_fleet import DRAIN, FAULTS, GOOD, HANDLER_TIME, NAME, Effect, StuckFleet

TYPO: Final = b"typo"

HOST_TIME: Final = 2 * (DRAIN + HANDLER_TIME)
"""Seconds that a rollback may take per host, allowing for lost packets and one run of a competing rollout."""

CATCH_UP_TIME: Final = 900.0
"""Seconds allowed for a repaired host to complete the rollback. Long enough for a stalled disk write."""


class RollbackHistory:
    """One seeded simulation of a rollback with random faults. `on_line` is called with each line of its log."""

    def __init__(self, seed: int, on_line: Callable[[str], None] | None = None) -> None:
        self._seed = seed
        self._on_line = on_line
        self._rng = rng = Random(seed)
        names = [f"web{number:02}" for number in range(rng.randint(4, 12))]
        self._fleet = StuckFleet(names, seed, parallel=rng.choice((1, 1, 2, "50%")), gate=40, timeout=100)
        self._fleet.world.on_start = self._on_start
        self.counts: Counter[str] = Counter()

    def run(self) -> Counter[str]:
        """Run the simulation. Return counts of faults and outcomes, or raise `BrokenError` on a violation."""
        try:
            self._play()
        except BrokenError as fault:
            repeat = f"python -m tests.simulator.rollouts -rollback -seed {self._seed}"
            raise BrokenError(f"{fault}; repeat it with: {repeat}") from None
        return self.counts

    def _play(self) -> None:
        fleet, rng = self._fleet, self._rng
        has_typo = not rng.randrange(3)
        if has_typo:
            self._mistype()
        fault, stuck = rng.choice(["none", *FAULTS]), fleet.hosts[rng.choice(sorted(fleet.serving()))]
        # These two faults need a rollout of their own, which the hosts with the typo would block.
        if fault == "none" or (has_typo and fault in {"patched", "hung"}):
            fault = "none"
        else:
            FAULTS[fault](fleet, stuck)
        self._say(f"{fault.replace(' ', '-')} is the fault of {stuck.name}")
        fleet.world.network.conditions = Conditions(longest=0.3, loss=rng.choice((0.0, 0.01, 0.05)), duplicate=0.1)
        if not has_typo:
            self._disturb(may_patch=fault != "patched", may_deploy=fault != "hung")
        healthy = {name for name in fleet.hosts if fault == "none" or name != stuck.name}
        report = self._roll_back(healthy, kill=has_typo)
        named = {name for name, status in report.nodes.items() if status.state is not RunState.OK}
        is_ok = report.outcome is RolloutOutcome.OK
        self._require(named == fleet.hosts.keys() - healthy, f"honest: {named} are named")
        self._require(is_ok == (fault == "none"), f"honest: it is {report.outcome}: {report.problems}")
        self._say(f"repairs {stuck.name}")
        stuck.repair()
        # A patch that failed on the broken host keeps its own drain.
        fleet.wait(lambda: stuck.installed == GOOD and NAME not in stuck.drains, CATCH_UP_TIME, "catching up")
        fleet.wait(lambda: fleet.serving(GOOD) >= healthy, CATCH_UP_TIME, "the return to service")

    def _mistype(self) -> None:
        fleet, effect = self._fleet, self._rng.choice((Effect.FAILS, Effect.BREAKS, Effect.HANGS))
        fleet.let(TYPO, effect)
        for _ in range(self._rng.randint(1, 3)):
            self._say(f"mistypes a version that {effect}")
            report = fleet.finish(fleet.roll_back(TYPO))
            self._require(report.outcome is not RolloutOutcome.OK, "typo: it is ok")
        harmed = fleet.hosts.keys() - fleet.serving()
        self._require(len(harmed) <= 2, f"typo: it reaches {harmed}")
        self._require(fleet.desired is not None and fleet.desired.payload != TYPO, "typo: it is desired")

    def _disturb(self, *, may_patch: bool, may_deploy: bool) -> None:
        """Randomly start a competing rollout, or kill a rollback midway."""
        fleet, rng, choice = self._fleet, self._rng, self._rng.randrange(4)
        if choice == 0 and may_patch:
            self._say("patches the fleet")
            fleet.patch()
        elif choice == 1 and may_deploy:
            self._say("deploys a worse release")
            fleet.deploy(b"worse")
        elif choice == 2:
            self._say("kills a rollback")
            command = fleet.commands[fleet.roll_back().plan.task.id]
            fleet.pass_time(rng.uniform(0, 30))
            command.crash()
        fleet.pass_time(rng.uniform(GATHER_TIME, 20))  # two commands that claim together may reject each other

    def _roll_back(self, healthy: set[str], *, kill: bool) -> RolloutReport:
        fleet = self._fleet
        self._say("rolls back")
        progress = fleet.roll_back(kill=kill)
        limit = HOST_TIME * len(fleet.hosts) + 2 * PATIENCE
        fleet.wait(
            lambda: all(progress.targets[name].stored.state is RunState.OK for name in healthy), limit, "the rollback"
        )
        report = fleet.finish(progress)
        self._say(f"{report.outcome} is the outcome: {dict(report.counts)} {report.problems}")
        self._require(all(fleet.hosts[name].installed == GOOD for name in healthy), "honest: a host lacks the release")
        self._require(
            fleet.desired is not None and fleet.desired.payload == GOOD, f"progress: not desired: {report.problems}"
        )
        return report

    def _on_start(self, rollout: str, name: str) -> None:
        world = self._fleet.world
        self._say(f"starts {name} for {rollout}")
        others = [other for (other, node), run in world.runs.items() if node == name and run.is_busy]
        self._require(not others, f"alone: {name} starts for {rollout} during {others}")
        self._require(not world.truth(rollout, name).handler_runs, f"alone: {name} runs again for {rollout}")
        self._require(self._fleet.serving() != {name}, f"serving: {name} is the last one")

    def _say(self, text: str) -> None:
        self.counts[text.partition(" ")[0]] += 1
        if self._on_line is not None:
            self._on_line(f"{self._fleet.world.scheduler.now:9.3f}  {text}")

    def _require(self, condition: bool, text: str) -> None:
        if not condition:
            raise BrokenError(text)
