"""How many scripts the handlers of an agent run in a second, and what a run costs.

Each handler is a trivial shell script on the system disk, which the worker starts directly. CPU time includes the agent
and the script.
"""

from __future__ import annotations

import time

import psutil

from scripts.bench.bench import SERF, Bench
from scripts.bench.table import Table
from tests.harness import Agent, eventually
from tests.harness.processes import tree
from tests.harness.resources import cpu_time


def measure(bench: Bench) -> None:
    """Send events to a new agent of each kind until its handlers have run a number of scripts."""
    table = bench.table()
    for kind in bench.turns(bench.choose(4, short=1)):
        add_cost(bench, table, kind, "eight handlers")


def write_handlers(bench: Bench) -> list[str]:
    """Return eight handlers that run a trivial script for the event `run`."""
    file = bench.directory / "handler.sh"
    file.write_text("#!/bin/sh\ntrue\n", encoding="ascii")
    file.chmod(0o755)
    return [f"user:run={file} --pool web"] * 8


def add_cost(bench: Bench, table: Table, kind: str, label: str) -> None:
    """Add one round of a new agent to a table."""
    handlers, scripts = write_handlers(bench), bench.choose(2000, short=80)
    with bench.start(kind, "node", handlers=handlers, log_level="DEBUG") as agent:
        before = _cpu_time_with_scripts(agent)
        rate = scripts / time_scripts(agent, scripts // len(handlers), scripts)
        cost = (_cpu_time_with_scripts(agent) - before) / scripts
    table.add(f"{label}: scripts a second", kind, rate)
    table.add(f"{label}: CPU time of a run, ms", kind, 1000 * cost, at_most=0.85, times=SERF)


def _cpu_time_with_scripts(agent: Agent) -> float:
    """Return the CPU seconds of an agent, and of its scripts that have exited."""
    times = [process.cpu_times() for process in tree(psutil.Process(agent.pid))]
    return cpu_time(agent.pid) + sum(one.children_user + one.children_system for one in times)


def time_scripts(agent: Agent, events: int, scripts: int) -> float:
    """Return the seconds from the first event until the log shows the end of the last script."""
    began, position, ended = time.monotonic(), 0, 0

    def have_ended() -> bool:
        nonlocal position, ended
        new = agent.log_after(position)
        position += len(new)
        ended += new.count(b"script output:")
        return ended >= scripts

    for _ in range(events):
        agent.event("run")
    eventually(have_ended, 120, "all scripts have ended")
    return time.monotonic() - began
