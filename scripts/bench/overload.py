"""Whether agents that start together on saturated cores recover automatically when the load ends.

85 agents start together on two cores, beside 16 busy processes that run for 60 s. Each has a handler, and all but the
seed have `orchestration`. The supervisor does not restart a process that is merely waiting for CPU, which would add to
the load. The cluster converges only once the agents have enough CPU for their own work.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from typing import Final

from scripts.bench.bench import OURS, Bench
from tests.harness import Agent, NeverHeld, eventually

BUSY_PROCESSES: Final = 16

PATIENCE_S: Final = 90.0
"""Seconds after the end of the load after which the agents count as never agreeing."""


def measure(bench: Bench) -> None:
    """Start all agents at once beside busy processes, with the first one as their seed."""
    table = bench.table(OURS)
    size, seconds = bench.choose((85, 60), short=(3, 1))
    with busy_processes(bench.choose(BUSY_PROCESSES, short=1)):
        bench.log("starting the agents under load")
        agents = [bench.start(OURS, "node-0")]
        for number in range(1, size):
            flags = [f"-retry-join={agents[0].bind}", "-orchestration", f"-state-dir={bench.directory}/{number}"]
            agents.append(bench.start(OURS, f"node-{number}", extra=flags, handlers=["user=true"], wait=False))
        time.sleep(seconds)
    bench.log("waiting until all agree")
    began = time.monotonic()
    try:
        eventually(lambda: _all_agree(agents), PATIENCE_S, "all agree", ignoring=(OSError, NeverHeld), interval_s=1.0)
        agreed = time.monotonic() - began
    except NeverHeld:
        agreed = math.inf
    table.add(f"{size} agents: from the end of the load until all show all as alive, s", OURS, agreed, at_most=60)
    table.add("agents that have exited", OURS, sum(agent.has_ended for agent in agents), at_most=0)
    table.add("members that were declared failed, for each agent", OURS, _count(agents, "EventMemberFailed") / size)
    for agent in agents:  # all at once: one by one, the others would be busy with each failure
        if not agent.has_ended:
            os.kill(agent.pid, signal.SIGKILL)


@contextlib.contextmanager
def busy_processes(count: int, limit_s: float = 600) -> Iterator[None]:
    """Keep processes busy inside the block, but not for longer than the limit."""
    command = ["timeout", f"{limit_s:g}", "sh", "-c", "while :; do :; done"]
    processes = [subprocess.Popen(command) for _ in range(count)]
    try:
        yield
    finally:
        for process in processes:
            process.terminate()
            process.wait()


def _all_agree(agents: list[Agent]) -> bool:
    wanted = dict.fromkeys((agent.node for agent in agents), "alive")
    return all(agent.statuses() == wanted for agent in agents)


def _count(agents: list[Agent], text: str) -> int:
    return sum(agent.log().count(text) for agent in agents)
