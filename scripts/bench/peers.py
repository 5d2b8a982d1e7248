"""A plain agent, a full agent and Serf among 300 members of the Serf library: joins, faults and key rotations."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from functools import partial
from typing import Final

from scripts.bench.bench import SERF, Bench
from scripts.bench.fleet import firewall, process
from scripts.bench.fleet.cluster import FULL, PLAIN, Cluster, start_cluster
from scripts.bench.table import Table
from tests.harness.resources import anonymous_mb, cpu_time

ON_REQUEST: Final = True

KINDS: Final = (PLAIN, FULL, SERF)

JOIN_LIMIT_S: Final = 30
DETECTION_LIMIT_S: Final = 120
PARTITION_S: Final = 120


def measure(bench: Bench) -> None:
    """Use a new cluster after each step that leaves minutes of gossip behind."""
    program, size = process.build(bench.directory), bench.choose(300, short=30)
    bench.require_root()
    start = partial(start_cluster, bench, program, size)
    table = bench.table(*KINDS, limited=2)
    for kind in bench.turns(1, KINDS):
        with start([kind]) as cluster:
            _add_join_storm(bench, table, cluster)
    with start(KINDS) as cluster:
        cluster.form()
        _add_idle(bench, table, cluster)
        _add_query(bench, table, cluster)
        _add_rotations(bench, table, cluster)
        _add_crash(bench, table, cluster)
    with start(KINDS) as cluster:
        cluster.form()
        _add_partition(bench, table, cluster)
        _add_heal(bench, table, cluster)


def _add_join_storm(bench: Bench, table: Table, cluster: Cluster) -> None:
    """Let the whole fleet join the only agent. The CPU time includes the first seconds of the gossip that follows."""
    [(kind, seed)] = cluster.agents.items()
    before = cpu_time(seed.pid)
    cluster.fleet.join(str(seed.bind))
    seconds = cluster.wait_alive(cluster.size, JOIN_LIMIT_S)
    _add_each(table, f"{cluster.size} join together: until the seed lists all, s", seconds, at_most=JOIN_LIMIT_S)
    time.sleep(bench.choose(10, short=1))
    table.add("… its CPU time until 10 s later, s", kind, cpu_time(seed.pid) - before, at_most=4, times=SERF)


def _add_idle(bench: Bench, table: Table, cluster: Cluster) -> None:
    bench.log("idle")
    time.sleep(bench.choose(30, short=1))  # the agents still pass on the members that were new to them
    seconds = bench.choose(20, short=1)
    before = {kind: cpu_time(agent.pid) for kind, agent in cluster.agents.items()}
    time.sleep(seconds)
    for kind, agent in cluster.agents.items():
        table.add("idle: CPU time, s a minute", kind, (cpu_time(agent.pid) - before[kind]) * 60 / seconds)
        table.add("idle: memory without the pages of files, MiB", kind, anonymous_mb(agent.pid))


def _add_query(bench: Bench, table: Table, cluster: Cluster) -> None:
    bench.log("query")
    cluster.fleet.set_reply("uptime", b"", b"up 3 days")
    for kind in cluster.agents:
        result = json.loads(cluster.run(kind, "query", "-timeout=5s", "-tag=role=web", "uptime").stdout)
        table.add(f"a query: responses, of {cluster.size}", kind, len(result["Responses"]))


def _add_rotations(bench: Bench, table: Table, cluster: Cluster) -> None:
    """Ask only the plain agent, because the full one rotates alike, and Serf has no command for a whole rotation."""
    rotations, successes, seconds = bench.choose(5, short=1), 0, []
    with firewall.packet_loss(percent=1):
        for number in range(rotations):
            bench.log(f"key rotation {number + 1} of {rotations}")
            began = time.monotonic()
            rotation = cluster.run(PLAIN, "keys", "-rotate")
            seconds.append(time.monotonic() - began)
            successes += rotation.returncode == 0
    table.add(f"key rotations with 1 % loss: successes, of {rotations}", PLAIN, successes, at_least=rotations)
    table.add("… time of one, s", PLAIN, *seconds)
    keys = json.loads(cluster.run(PLAIN, "keys", "-list").stdout)["keys"]
    table.add("… keys in the cluster afterwards", PLAIN, len(keys), at_least=1, at_most=1)


def _add_crash(bench: Bench, table: Table, cluster: Cluster) -> None:
    bench.log("a third is killed")
    third = cluster.size // 3
    with cluster.recording_failures() as failures:
        cluster.fleet.kill(third)
        seconds = cluster.wait_alive(cluster.size - third, DETECTION_LIMIT_S)
    _add_each(table, "a third is killed: until all of it is failed, s", seconds)
    _add_each(table, "… false failures after the kill", _count_others(failures, third), at_most=0)


def _add_partition(bench: Bench, table: Table, cluster: Cluster) -> None:
    """Keep the partition after the agents have detected it, so that the smaller side declares members failed, too."""
    bench.log("a third is partitioned")
    third = cluster.size // 3
    time.sleep(bench.choose(15, short=0))  # the agents still pass on the members that were new to them
    ends = time.monotonic() + bench.choose(PARTITION_S, short=0)
    with cluster.recording_failures() as failures, firewall.partition(third):
        seconds = cluster.wait_alive(cluster.size - third, DETECTION_LIMIT_S)
        time.sleep(max(0, ends - time.monotonic()))
    _add_each(table, "a third is partitioned: until all of it is failed, s", seconds)
    _add_each(table, "… false failures during the partition", _count_others(failures, third), at_most=0)


def _add_heal(bench: Bench, table: Table, cluster: Cluster) -> None:
    """Count every failure as false. Each side accuses the members that it has lost, and those must refute in time."""
    bench.log("the partition heals")
    with cluster.recording_failures() as failures:
        time.sleep(bench.choose(60, short=1))
        cluster.wait_alive(cluster.size, bench.choose(15, short=60))
    for kind, failed in failures.items():
        table.add("the partition heals: false failures", kind, len(failed), at_most=1.5, times=SERF)
    for kind, agent in cluster.agents.items():
        table.add("… members that are still failed at the end", kind, int(agent.client().stats()["serf"]["failed"]))


def _count_others(failures: Mapping[str, set[str]], victims: int) -> dict[str, int]:
    """Return for each agent how many of its failed members are not among the first of the fleet."""
    if not all(failures.values()):
        raise RuntimeError("an agent has logged no failure at all, so its log cannot show false ones")
    expected = set(map(process.name, range(victims)))
    return {kind: len(failed - expected) for kind, failed in failures.items()}


def _add_each(table: Table, label: str, figures: Mapping[str, float], at_most: float | None = None) -> None:
    for kind, figure in figures.items():
        table.add(label, kind, figure, at_most=at_most)
