"""How soon the sender of a query knows every outcome, in a simulated large cluster with packet loss.

The handler takes 20 ms, on virtual time. This takes several minutes.
"""

from __future__ import annotations

import math

from scripts.bench.bench import OURS, Bench
from serfmp.detector.effects import Effect, Publish, QueryProgress
from serfmp.model.events import QueryReceived
from serfmp.model.requests import QueryRequest, RespondRequest
from tests.simulator.host import SimulatedHost
from tests.simulator.large_cluster import LargeCluster
from tests.simulator.network import Conditions

ON_REQUEST = True

HANDLER_S = 0.02
"""Run time of a simulated handler."""

COMPLETE_S = 5.0


def measure(bench: Bench) -> None:
    """Send one query after another, each from a different member."""
    size, queries = bench.choose((1000, 100), short=(30, 2))
    cluster, times = RespondingCluster(1, size), []
    cluster.network.conditions = Conditions(loss=0.01)
    for number, host in enumerate(cluster.running[:queries], 1):
        bench.log(f"query {number} of {queries}")
        cluster.expect(("outcome", host.name))
        cluster.request(host, QueryRequest("job", b"", (), {}, True, 0, 30.0, outcomes=True))
        times.append(cluster.wait(COMPLETE_S))
    table, label = bench.table(OURS), f"{size:,} simulated members, 1% packet loss"
    table.add(f"{label}: until all outcomes are known, s", OURS, *times, at_most=1.0)
    share = 100 * sum(map(math.isfinite, times)) / queries
    table.add(f"{label}: of {queries} queries, complete within {COMPLETE_S:g} s, %", OURS, share, at_least=99)


class RespondingCluster(LargeCluster):
    """Each member has a handler that succeeds. Acks are left out, because they decide no outcome."""

    def observe(self, host: SimulatedHost, effect: Effect) -> None:
        """Run the handler for a query, and note which outcomes its sender has."""
        match effect:
            case Publish(QueryReceived(ltime=ltime, id=query_id)):
                self.scheduler.after(HANDLER_S, lambda: self._respond(host, ltime, query_id))
            case QueryProgress(kind="response", node=node):
                self._learn(self.hosts[node], ("outcome", host.name))

    def _respond(self, host: SimulatedHost, ltime: int, query_id: int) -> None:
        self.request(host, RespondRequest(ltime, query_id, b"done"))
