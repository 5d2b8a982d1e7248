"""What the Python client costs the program that uses it: a call, the calls of several threads, a read from memory.

One `Client` reads a small value from a lone agent. With `--against`, a call may cost at most 1.1 times that of the
other checkout's client.
"""

from __future__ import annotations

import subprocess
import sys
from typing import Final

from scripts.bench.bench import OTHER, OURS, Bench
from serfmp.client import Client

PROGRAM: Final = """
import sys, time
from concurrent.futures import ThreadPoolExecutor
from serfmp.client import Client

def repeat(read, count):
    began, used = time.perf_counter(), time.process_time()
    for _ in range(count):
        read("key")
    return (time.perf_counter() - began) * 1e6 / count, (time.process_time() - used) * 1e6 / count

client, count = Client(sys.argv[1]), int(sys.argv[2])
client.get_value("key")
print(*repeat(client.get_value, count))
if hasattr(client, "mirror_values"):
    began = time.perf_counter()
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(repeat, [client.get_value] * 16, [count // 16] * 16))
    print(count / (time.perf_counter() - began), repeat(client.mirror_values().get, 20 * count)[1])
"""
"""It runs in a process of its own, so that it can import another checkout."""


def measure(bench: Bench) -> None:
    """Read one value from a lone agent, with the client of this checkout and that of another one."""
    agent = bench.start(OURS, "node", extra=["-orchestration", "-standalone", "-state-dir=state"])
    with Client(str(agent.options.rpc)) as client:
        client.set_value("key", b"value")
    table = bench.table() if bench.against else bench.table(OURS)
    command = [sys.executable, "-P", "-c", PROGRAM, str(agent.options.rpc), str(bench.choose(3200, short=160))]
    for kind in bench.turns(bench.choose(9, short=1), table.columns):
        lasted, used, *shared = map(float, subprocess.check_output(command, env=bench.environment(kind)).split())
        table.add("`get_value` from one thread, µs", kind, lasted, at_most=1.1, times=OTHER)
        table.add("… CPU time in the program, µs", kind, used, at_most=1.1, times=OTHER)
        if shared:
            table.add("`get_value` a second, from 16 threads", kind, shared[0])
            table.add("a read from `mirror_values`: CPU time, µs", kind, shared[1], at_most=2)
