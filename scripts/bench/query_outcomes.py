"""How long `serfmp query -summary` takes on ten agents, beside `serf query`.

`serf query` always waits for its default timeout.
"""

from __future__ import annotations

import time

from scripts.bench.bench import OURS, SERF, Bench
from tests.harness.cluster import wait_alive
from tests.harness.commands import run_command


def measure(bench: Bench) -> None:
    """Time the command with its default timeout. One agent lacks the handler."""
    size, rounds = bench.choose((10, 5), short=(2, 1))
    table = bench.table(OURS, SERF)
    for kind in bench.turns(columns=table.columns):
        agents = bench.cluster(kind, size - 1, handlers=["query:job=echo done"])
        agents.append(bench.start(kind, "without", join=agents[:1]))
        wait_alive(agents)
        flags, expected = (["-summary"], f"{size - 1} ok, 1 no-handler") if kind == OURS else ([], "done")
        for _ in range(rounds):
            began = time.monotonic()
            output = run_command(agents[0], "query", *flags, "job").stdout
            seconds = time.monotonic() - began
            if expected not in output:
                raise RuntimeError(f"unexpected output: {output}")
            table.add(f"{size} agents, one without the handler: the command, s", kind, seconds, at_most=0.1, times=SERF)
        bench.close(agents)
