"""Loss, crash detection and queries among 100 simulated members, while clients send events without pause.

The clients send 6,000 events, on virtual time. The crash and the query come when the clients begin to wait. This takes
about six minutes of CPU time and 3 GiB of memory.
"""

from __future__ import annotations

import gc
import math
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import Final

from scripts.bench.bench import Bench
from scripts.bench.floods import CLIENTS, LENGTHS, Outcome, add_outcome
from serfmp.detector.serf.backpressure import BACKLOG
from serfmp.model.members import MemberStatus
from serfmp.model.requests import QueryRequest
from tests.harness.floods import Flood

ON_REQUEST: Final = True

STEP_S: Final = 0.05
DETECTION_LIMIT_S: Final = 30.0


def measure(bench: Bench) -> None:
    """Simulate a cluster for each payload size. Time is virtual, so the simulations can share the processors."""
    table = bench.table(*LENGTHS, limited=len(LENGTHS))
    size, count = bench.choose((100, 6000), short=(5, 200))
    with ProcessPoolExecutor(len(LENGTHS), get_context("spawn"), gc.disable) as pool:
        for column, outcome in zip(LENGTHS, pool.map(partial(simulate, size, count), LENGTHS.values()), strict=True):
            add_outcome(table, column, outcome)


def simulate(size: int, count: int, length: int) -> Outcome:
    """Send `count` events. Once gossip is behind, crash a member and send a query."""
    flood = Flood(size)
    sender, *_, victim = flood.members
    flood.begin([sender] * CLIENTS, count, length)
    while flood.sent < min(count, BACKLOG):
        flood.run(STEP_S)
    flood.crash(victim)
    flood.request(sender, QueryRequest("ping", b"", (), {}, ack=True, relay_factor=0, timeout=0))
    began, detection = flood.now, math.inf
    while math.isinf(detection) and flood.now < began + DETECTION_LIMIT_S:
        flood.run(STEP_S)
        if flood.all_show(victim.name, MemberStatus.FAILED):
            detection = flood.now - began
    rate, lost = flood.finish()
    failed = [line.split()[3] for host in flood.running for line in host.logs if "EventMemberFailed:" in line]
    acked = len(flood.acks) / len(flood.running)
    return Outcome(rate, lost, max(flood.waits), acked, detection, len(set(failed) - {victim.name}))
