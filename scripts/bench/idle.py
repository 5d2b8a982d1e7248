"""Memory, CPU time and packets of an idle agent in a cluster of three."""

from __future__ import annotations

import contextlib
import time

from scripts.bench.bench import SERF, Bench
from tests.harness import Sniffer, can_sniff
from tests.harness.resources import cpu_time, pss_mb


def measure(bench: Bench) -> None:
    """Watch a cluster of each kind at the same time. Only root can count the packets."""
    table, seconds = bench.table(), bench.choose(20, short=1)
    clusters = {kind: bench.cluster(kind, 3) for kind in bench.kinds}
    agents = {agent: kind for kind, cluster in clusters.items() for agent in cluster}
    bench.log("waiting for the end of the gossip about the joins, then watching")
    time.sleep(bench.choose(6, short=0))
    with Sniffer({agent.bind.port for agent in agents}) if can_sniff() else contextlib.nullcontext() as sniffer:
        before = {agent: cpu_time(agent.pid) for agent in agents}
        time.sleep(seconds)
        used = {agent: cpu_time(agent.pid) - before[agent] for agent in agents}
    for agent, kind in agents.items():
        table.add("CPU time, s a minute", kind, used[agent] * 60 / seconds, at_most=1.9, times=SERF)
        if sniffer is not None:
            sent = sum(packet.source == agent.bind for packet in sniffer.packets)
            table.add("packets sent a second", kind, sent / seconds, at_most=1.15, times=SERF)
        table.add("memory, MiB", kind, pss_mb(agent.pid), at_most=48)
    bench.close(agents)
    for kind in bench.turns():
        cluster = bench.cluster(kind, 3, handlers=[f"user:event-{number}=true" for number in range(8)])
        time.sleep(bench.choose(2, short=0))
        table.add("… with eight handlers, MiB", kind, *(pss_mb(agent.pid) for agent in cluster), at_most=60)
        bench.close(cluster)
