"""The time until an agent answers, and the time of a command."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Sequence

from scripts.bench.bench import OURS, SERF, Bench
from tests.harness import RpcClient, eventually
from tests.harness.resources import cpu_time


def measure(bench: Bench) -> None:
    """Start agents and run `members`, in turns. A first start of each kind writes the bytecode."""
    table = bench.table()
    bench.close(bench.start(kind, "warm") for kind in bench.kinds)
    for kind in bench.turns(bench.choose(10, short=1)):
        began = time.perf_counter()
        with bench.start(kind, "node", wait=False) as agent:
            rpc = agent.options.rpc
            with eventually(lambda: RpcClient(rpc), 60, "a handshake", ignoring=(OSError,), interval_s=0.001):  # noqa: B023
                table.add("agent: until it answers, ms", kind, 1000 * (time.perf_counter() - began), at_most=400)
                table.add("agent: CPU time until then, ms", kind, 1000 * cpu_time(agent.pid))
    agent = bench.start(OURS, "asked")
    for kind in bench.turns(bench.choose(20, short=1)):
        program = ["serf"] if kind == SERF else [sys.executable, "-P", "-m", "serfmp"]
        took = _time_command([*program, "members", f"-rpc-addr={agent.options.rpc}"], bench.environment(kind))
        table.add("`members` command, ms", kind, took)
        if kind != SERF:
            bare = _time_command([sys.executable, "-c", ""], {})
            table.add("… beyond the start of Python, ms", kind, took - bare, at_most=60)


def _time_command(words: Sequence[str], variables: dict[str, str]) -> float:
    began = time.perf_counter()
    subprocess.run(words, stdout=subprocess.DEVNULL, env=os.environ | variables, check=True)
    return 1000 * (time.perf_counter() - began)
