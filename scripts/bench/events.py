"""Cost, loss and delay of user events, from a client of one agent to a client of another."""

from __future__ import annotations

import contextlib
import math
import time
from typing import Final

from scripts.bench.bench import SERF, Bench
from scripts.bench.floods import send_without_pause
from tests.harness import Agent, NeverHeld, eventually
from tests.harness.load import EventLoad, Sent
from tests.harness.resources import cpu_time, quantile

SETTLE_S: Final = 1.5
"""Seconds after the last event until a missing one counts as lost, and until its retransmissions have ended."""

CLIENT_RATE: Final = 500
"""Maximum number of events a second of one client.

An agent executes the requests of a client one after another. Beyond the rate of `event` in the section `rpc`, events
would wait in the client's connection, and their delay would only show how long the measurement lasts.
"""

SINGLE_RATE: Final = 14
"""Events a second that are rare enough to be sent at once. They meet all phases of the gossip interval."""

CPU_ROUNDS: Final = 15
"""One round varies by about 10 %, which is the margin of the limit."""


def measure(bench: Bench) -> None:
    """Send events at rising rates through a new pair of agents of each kind."""
    table, seconds = bench.table(), bench.choose(4.0, short=0.5)
    for kind in bench.turns(bench.choose(CPU_ROUNDS, short=1)):
        label = "100 a second: CPU time of both agents for one, ms"
        table.add(label, kind, 1000 * cpu_per_event(bench, kind, seconds), at_most=4.9, times=SERF)
    for kind in bench.turns():
        sender, receiver = agents = bench.cluster(kind, 2)
        _, delays = time_events(sender, receiver, SINGLE_RATE, seconds)
        table.add("a single event: median delay, ms", kind, 1000 * quantile(delays, 0.5), at_most=10)
        for rate in bench.choose((100, 500, 2000), short=(100,)):
            lost, delays = time_events(sender, receiver, rate, seconds)
            table.add(f"{rate:,} a second: lost, %", kind, 100 * lost, at_most=0)
            limit = 25 if rate <= CLIENT_RATE else None  # more use up two processors
            table.add(f"{rate:,} a second: median delay, ms", kind, 1000 * quantile(delays, 0.5), at_most=limit)
            table.add(f"{rate:,} a second: 99 % within, ms", kind, 1000 * quantile(delays, 0.99))
        bench.close(agents)
    for kind in bench.turns(bench.choose(3, short=1)):
        sender, receiver = agents = bench.cluster(kind, 2)
        stream = receiver.stream("user")
        accepted = len(send_without_pause(sender, seconds, 20))
        delivered = len(dict(stream.user_events))  # later arrivals are no part of a rate over these seconds
        table.add("one client without pauses: accepted a second", kind, accepted / seconds)
        table.add("one client without pauses: delivered a second", kind, delivered / seconds, at_least=4, times=SERF)
        bench.close(agents)


def cpu_per_event(bench: Bench, kind: str, seconds: float) -> float:
    """Return the CPU seconds of a new pair of agents per event. No stream is open: it would involve rpc in each one."""
    agents = bench.cluster(kind, 2)
    before = sum(cpu_time(agent.pid) for agent in agents)
    sent = send_events(agents[0], 100, seconds)
    time.sleep(SETTLE_S)
    used = sum(cpu_time(agent.pid) for agent in agents) - before
    bench.close(agents)
    return used / len(sent)


def send_events(sender: Agent, rate: float, seconds: float) -> list[Sent]:
    """Send events at this rate, from as many clients as it needs. Return them."""
    clients = math.ceil(rate / CLIENT_RATE)
    with contextlib.ExitStack() as stack:
        loads = [stack.enter_context(EventLoad({sender: rate / clients})) for _ in range(clients)]
        time.sleep(seconds)
    return [sent for load in loads for sent in load.sent]


def time_events(sender: Agent, receiver: Agent, rate: float, seconds: float) -> tuple[float, list[float]]:
    """Return the share of the events that were lost or refused, and the delays of the others."""
    with receiver.connect() as client:
        stream = client.stream("user")
        events = send_events(sender, rate, seconds)
        with contextlib.suppress(NeverHeld):
            eventually(lambda: len(stream.user_events) >= len(events), SETTLE_S, "all events", interval_s=0.2)
    arrivals = dict(stream.user_events)
    delays = [arrivals[sent.payload] - sent.at for sent in events if sent.payload in arrivals]
    return 1 - len(delays) / len(events), delays or [math.inf]
