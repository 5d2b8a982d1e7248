"""What a change of a member's tags costs each of 20 agents, alone and in a storm, and when all of them know it.

The agents have no handlers, and take turns: once per second, and 50 times per second in a storm. CPU time is that above
an idle agent. Each agent sends and receives a change eight to ten times, so wake-ups are most of the cost.

In a storm, a later change of a member replaces an earlier one in every queue, and work is batched:

- The detector gets packets that have only alive messages every 0.1 s.
- DNS, HTTP, RPC and the web UI get updates every 0.1 s, but joins, leaves and failures immediately.
- Handlers and streams get coalesced events, which then take 3 s instead of 1 s.
- The log has one summary every 5 s instead of the `EventMemberUpdate` lines.

The remaining cost comes from packets: the gossip process alone, which only reads, filters and sends them, needs about
as much CPU time as all of Serf. With fewer packets, changes would spread more slowly.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from scripts.bench.bench import SERF, Bench
from scripts.bench.table import Table
from tests.harness import Agent, eventually
from tests.harness.cluster import DEADLINE_S

TAG: Final = "change"

SINGLE_RATE: Final = 1
"""Changes a second at which the gossip about each ends before the next one."""

STORM_RATE: Final = 50

CONNECTIONS: Final = 4
"""Connections to each agent. A request for tags occupies one until its gossip has ended."""

SETTLE_S: Final = 2
"""Seconds after the last change in which its gossip ends and its event is delivered."""


class ChangingCluster:
    """Agents that change a tag in turns."""

    def __init__(self, agents: Sequence[Agent]) -> None:
        self.agents = agents
        self._turns = itertools.cycle([(agent, agent.connect()) for _ in range(CONNECTIONS) for agent in agents])
        self._values = map(str, itertools.count())
        self._latest: dict[str, str] = {}
        """The last value of the tag, by node."""
        self._threads = [
            (role, thread)
            for agent in agents
            for role, pids in agent.pids_by_role().items()
            for pid in pids
            for thread in Path(f"/proc/{pid}").glob("task/*")
        ]

    def change(self, count: int, rate: float) -> None:
        """Request changes at a steady rate, without waiting for the answers."""
        began = time.monotonic()
        for number in range(count):
            time.sleep(max(0, began + number / rate - time.monotonic()))
            agent, client = next(self._turns)
            value = self._latest[agent.node] = next(self._values)
            client.send("tags", {"Tags": {TAG: value}, "DeleteTags": []})

    def wait_known(self) -> float:
        """Wait until each agent shows the last value of each node. Return the seconds that this took."""
        began, behind = time.monotonic(), list(self.agents)

        def all_know() -> bool:
            while behind and self._knows(behind[-1]):
                behind.pop()
            return not behind

        eventually(all_know, DEADLINE_S, "all agents show the last changes", interval_s=0.005)
        return time.monotonic() - began

    def _knows(self, agent: Agent) -> bool:
        members = agent.members()
        return all(members[node].tags.get(TAG) == value for node, value in self._latest.items())

    def cpu_times(self) -> Counter[str]:
        """Return the CPU time of all agents in nanoseconds, by the role of the process."""
        times: Counter[str] = Counter()
        for role, thread in self._threads:
            times[role] += int((thread / "schedstat").read_text().split()[0])
        return times

    def log_lines(self) -> int:
        """Return the number of lines that all agents have logged."""
        return sum(agent.log().count("\n") for agent in self.agents)


def measure(bench: Bench) -> None:
    """Measure a cluster of each kind in turns. The idle CPU time of the same round is subtracted."""
    table = bench.comparison()
    clusters = {kind: ChangingCluster(bench.cluster(kind, bench.choose(20, short=3))) for kind in table.columns}
    time.sleep(bench.choose(5, short=0))
    for kind in bench.turns(bench.choose(2, short=1), table.columns):
        cluster = clusters[kind]
        idle = _measure_idle(cluster, bench.choose(4, short=0.1))
        cost = _measure_cost(bench, cluster, idle, bench.choose(8, short=1), SINGLE_RATE)
        _add_cost(table, kind, "one change", cost, at_most=2.6)
        for _ in range(bench.choose(4, short=1)):
            cluster.change(1, SINGLE_RATE)
            table.add("one change: until all know it, ms", kind, 1000 * cluster.wait_known())
            time.sleep(bench.choose(1, short=0))
        _add_storm(bench, table, kind, cluster, idle)


def _measure_idle(cluster: ChangingCluster, seconds: float) -> dict[str, float]:
    """Return the nanoseconds of CPU time that the idle agents use in a second, by role."""
    before = cluster.cpu_times()
    time.sleep(seconds)
    return {role: used / seconds for role, used in (cluster.cpu_times() - before).items()}


def _measure_cost(
    bench: Bench, cluster: ChangingCluster, idle: dict[str, float], count: int, rate: float
) -> dict[str, float]:
    """Return the milliseconds of CPU time of one agent for one change, by role."""
    began, before = time.monotonic(), cluster.cpu_times()
    cluster.change(count, rate)
    time.sleep(bench.choose(SETTLE_S, short=0.1))
    used, seconds = cluster.cpu_times() - before, time.monotonic() - began
    return {role: (used[role] - idle.get(role, 0) * seconds) / 1e6 / count / len(cluster.agents) for role in before}


def _add_cost(table: Table, kind: str, label: str, cost: dict[str, float], at_most: float) -> None:
    """Add the cost, and its parts. The limit is a multiple of Serf's cost."""
    table.add(f"{label}: CPU time of each agent, ms", kind, sum(cost.values()), at_most=at_most, times=SERF)
    for role in ("detector", "gossip", "rpc", "supervisor"):
        if kind != SERF:
            table.add(f"{label}: … in {role}", kind, cost[role])


def _add_storm(bench: Bench, table: Table, kind: str, cluster: ChangingCluster, idle: dict[str, float]) -> None:
    count, lines = bench.choose(6 * STORM_RATE, short=10), cluster.log_lines()
    label = f"one of {STORM_RATE} changes a second"
    _add_cost(table, kind, label, _measure_cost(bench, cluster, idle, count, STORM_RATE), at_most=4)
    table.add(f"{label}: log lines of each agent", kind, (cluster.log_lines() - lines) / count / len(cluster.agents))
    # A storm of its own, because the requests for members cost CPU time.
    cluster.change(bench.choose(2 * STORM_RATE, short=10), STORM_RATE)
    table.add("the end of such a storm: until all know it, ms", kind, 1000 * cluster.wait_known())
    time.sleep(bench.choose(SETTLE_S, short=0))
