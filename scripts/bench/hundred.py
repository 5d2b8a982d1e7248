"""A hundred real agents: their idle CPU time, a rollout on all, and when they know of a crash."""

from __future__ import annotations

import subprocess
import time
from typing import Final

from scripts.bench.bench import SERF, Bench
from scripts.bench.table import Table
from tests.harness import Agent, eventually
from tests.harness.cluster import DEADLINE_S
from tests.harness.commands import SERFMP
from tests.harness.resources import cpu_time

ROLLOUT_LIMIT_S: Final = 120


def measure(bench: Bench) -> None:
    """Start a cluster of each kind, one after the other."""
    table, size = bench.table(), bench.choose(100, short=3)
    for kind in bench.turns():
        agents = _start(bench, kind, size)
        time.sleep(bench.choose(10, short=0))
        seconds, before = bench.choose(15, short=0.2), _cpu_time(agents)
        time.sleep(seconds)
        idle = (_cpu_time(agents) - before) / size * 60 / seconds
        table.add(f"{size} agents: idle CPU time of each, s a minute", kind, idle)
        if kind != SERF:
            _add_rollout(bench, table, kind, agents)
        if kind != SERF or not bench.is_short:  # Serf needs 5 s even in the smallest cluster
            _add_crash(table, kind, agents)
        bench.close(agents)


def _start(bench: Bench, kind: str, size: int) -> list[Agent]:
    agents: list[Agent] = []
    for number in range(size):
        node = f"node-{number}"
        extra = [] if kind == SERF else ["-orchestration", f"-state-dir={bench.directory / kind / node}"]
        (bench.directory / kind).mkdir(exist_ok=True)
        agents.append(bench.start(kind, node, join=agents[:1], handlers=["query:deploy=echo"], extra=extra))
        # Each join costs every agent some work. Faster joins would overload the few processors that all share.
        agents[-1].wait_statuses({other.node: "alive" for other in agents}, DEADLINE_S)
    # One agent after the other, because a hundred clients that ask for the members would slow the joins.
    for agent in agents:
        agent.wait_statuses({other.node: "alive" for other in agents}, DEADLINE_S)
    return agents


def _cpu_time(agents: list[Agent]) -> float:
    return sum(cpu_time(agent.pid) for agent in agents)


def _add_rollout(bench: Bench, table: Table, kind: str, agents: list[Agent]) -> None:
    command = [*SERFMP, "rollout", f"-rpc-addr={agents[0].options.rpc}", "-parallel=10", "deploy"]
    began = time.monotonic()
    done = subprocess.run(
        command,
        cwd=bench.directory,
        env=bench.environment(kind),
        capture_output=True,
        text=True,
        timeout=ROLLOUT_LIMIT_S,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"the rollout failed: {done.stdout}{done.stderr}")
    table.add("a rollout of `echo`, 10 at a time, s", kind, time.monotonic() - began, at_most=15)


def _add_crash(table: Table, kind: str, agents: list[Agent]) -> None:
    """Read the logs, which costs the agents nothing."""
    *others, victim = agents
    positions = {agent: len(agent.log_after(0)) for agent in others}
    line, began = f"EventMemberFailed: {victim.node} ".encode(), time.monotonic()
    victim.kill()

    def all_know() -> bool:
        while others and line in others[-1].log_after(positions[others[-1]]):
            others.pop()
        return not others

    eventually(all_know, DEADLINE_S, f"all agents have logged that {victim.node} failed")
    table.add("`kill -9`: until all have logged the failure, s", kind, time.monotonic() - began)
