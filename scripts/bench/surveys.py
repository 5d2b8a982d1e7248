"""How long `serfmp handlers -cluster` takes in a simulated large cluster. Serf has no such command.

Five members ask in turn, on virtual time.
"""

from __future__ import annotations

from scripts.bench.bench import OURS, Bench
from serfmp.model.handler_reports import create_survey, decode_reports
from tests.simulator.large_cluster import LONGEST, LargeCluster
from tests.simulator.network import Conditions

LIMITS = {0.0: 1.0, 0.01: 5.0}
"""Seconds until the answer is complete, by the share of lost packets."""


def measure(bench: Bench) -> None:
    """Ask all members, each time from another one."""
    size, rounds = bench.choose((1000, 5), short=(30, 1))
    table, cluster = bench.table(OURS), LargeCluster(1, size)
    for loss, limit in LIMITS.items():
        cluster.network.conditions = Conditions(loss=loss)
        label = f"{size:,} members, {loss:.0%} packet loss"
        for host in cluster.running[: rounds * bench.repeat]:
            bench.log(f"{label}, from {host.name}")
            begun, number = cluster.now, cluster.request(host, create_survey(""))
            while number not in host.answers and cluster.scheduler.step(begun + LONGEST):
                pass
            reports = decode_reports(create_survey("").read_answer(host.answers[number].value) or {})
            table.add(f"{label}: time until the answer, s", OURS, cluster.now - begun, at_most=limit)
            table.add(f"{label}: unknown members", OURS, size - sum(not one["error"] for one in reports), at_most=0)
            cluster.settle()
