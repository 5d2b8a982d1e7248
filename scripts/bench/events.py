"""Cost, loss and delay of user events, from a client of one agent to a client of another."""

from __future__ import annotations

import contextlib
import math
import time
from typing import Final

from scripts.bench.bench import Bench
from tests.harness import Agent, NeverHeld, eventually
from tests.harness.load import EventLoad
from tests.harness.resources import cpu_time, quantile

SETTLE_S: Final = 1.5
"""Seconds after the last event until a missing one counts as lost, and until its retransmissions have ended."""


def measure(bench: Bench) -> None:
    """Send events at rising rates through a new pair of agents of each kind."""
    table, seconds = bench.table(), bench.choose(4.0, short=0.5)
    for kind in bench.turns():
        agents = bench.cluster(kind, 2)
        # First, because a stream makes rpc take part in each event.
        before = sum(cpu_time(agent.pid) for agent in agents)
        with EventLoad({agents[0]: 100}) as load:
            time.sleep(seconds)
        time.sleep(SETTLE_S)
        used = sum(cpu_time(agent.pid) for agent in agents) - before
        table.add("100 a second: CPU time of both agents for one, ms", kind, 1000 * used / len(load.sent))
        for rate in bench.choose((100, 500, 2000), short=(100,)):
            lost, delays = _send(agents[0], agents[1], rate, seconds)
            table.add(f"{rate:,} a second: lost, %", kind, 100 * lost, at_most=0)
            table.add(f"{rate:,} a second: median delay, ms", kind, 1000 * quantile(delays, 0.5), at_most=10)
            table.add(f"{rate:,} a second: 99 % within, ms", kind, 1000 * quantile(delays, 0.99))
        bench.close(agents)


def _send(sender: Agent, receiver: Agent, rate: float, seconds: float) -> tuple[float, list[float]]:
    """Return the share of the events that were lost or refused, and the delays of the others."""
    with receiver.connect() as client:
        stream = client.stream("user")
        with EventLoad({sender: rate}) as load:
            time.sleep(seconds)
        with contextlib.suppress(NeverHeld):
            eventually(lambda: not load.find_lost(dict(stream.user_events)), SETTLE_S, "all events", interval_s=0.2)
    arrivals = dict(stream.user_events)
    delays = [arrivals[sent.payload] - sent.at for sent in load.sent if sent.payload in arrivals]
    return 1 - len(delays) / len(load.sent), delays or [math.inf]
