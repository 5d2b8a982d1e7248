"""The time until an agent answers."""

from __future__ import annotations

import time

from scripts.bench.bench import Bench
from tests.harness import RpcClient, eventually
from tests.harness.resources import cpu_time


def measure(bench: Bench) -> None:
    """Start agents in turns. A first start of each kind writes the bytecode."""
    table = bench.table()
    bench.close(bench.start(kind, "warm") for kind in bench.kinds)
    for kind in bench.turns(bench.choose(10, short=1)):
        began = time.perf_counter()
        with bench.start(kind, "node", wait=False) as agent:
            rpc = agent.options.rpc
            with eventually(lambda: RpcClient(rpc), 60, "a handshake", ignoring=(OSError,), interval_s=0.001):  # noqa: B023
                waited = time.perf_counter() - began
                table.add("agent: until it answers, ms", kind, 1000 * waited)
                table.add("agent: CPU time until then, ms", kind, 1000 * cpu_time(agent.pid))
