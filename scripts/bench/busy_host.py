"""Acks, RPC and handlers of an agent whose host lacks CPU time, processes or descriptors.

A peer sends ten events per second for a handler, while a control group or a limit restricts the agent. Quotas are
fractions of one core. The shares compete with eight busy processes that have 1024 each. Acks are timed on the wire; a
probe times out after 500 ms. Events count as handled until 3 s after the shortage.

A 5 % quota allows 5 ms in each 0.1 s. Once that is used up, acks wait for the next period.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from scripts.bench.bench import Bench, UnavailableError
from scripts.bench.table import Table
from tests.harness import Agent, NeverHeld, eventually
from tests.harness.cluster import wait_alive
from tests.harness.files import lines
from tests.harness.gossip_capture import Watch
from tests.harness.host_faults import cpu_quota, few_shares, has_controller, no_descriptors, no_processes
from tests.harness.load import EventLoad, Repeater, time_request
from tests.harness.resources import quantile

SHORTAGES: Final[dict[str, Callable[[Agent], contextlib.AbstractContextManager[None]]]] = {
    "quota of 20 %": partial(cpu_quota, percent=20),
    "quota of 5 %": partial(cpu_quota, percent=5),
    "40 shares": partial(few_shares, shares=40),
    "no processes": no_processes,
    "no descriptors": no_descriptors,
}

RECOVERY_S: Final = 3.0
"""Seconds after a shortage to handle the remaining events."""


def measure(bench: Bench) -> None:
    """Cause each shortage for a new agent of each kind, while a peer sends ten events a second for its handler."""
    if not (has_controller("cpu") and has_controller("pids")):
        raise UnavailableError("needs root and control groups version 1")
    table = bench.table()
    for shortage in SHORTAGES:
        for kind in bench.turns():
            _observe(bench, table, kind, shortage)


def _observe(bench: Bench, table: Table, kind: str, shortage: str) -> None:
    handled = bench.directory / f"handled-{time.monotonic_ns()}"
    victim = bench.start(kind, "victim", handlers=[f"user=echo >> {handled}"])
    peer = bench.start(kind, "peer", join=[victim])
    wait_alive([victim, peer])
    ask, answers = partial(victim.connect().call, "members", deadline_s=RECOVERY_S), list[float]()
    with (
        SHORTAGES[shortage](victim),
        Watch([victim], pinged=[victim]) as watch,
        EventLoad({peer: 10}) as load,
        Repeater(1, lambda: answers.append(time_request(ask))),
    ):
        time.sleep(bench.choose(4, short=0.5))
    with contextlib.suppress(NeverHeld):
        eventually(lambda: len(lines(handled)) >= len(load.sent), RECOVERY_S, "all events are handled")
    bench.close([victim, peer])
    table.add(f"{shortage}: events handled, %", kind, 100 * len(lines(handled)) / len(load.sent), at_least=100)
    table.add(f"{shortage}: 99 % of acks within, ms", kind, 1000 * quantile(watch.latencies(victim), 0.99), at_most=500)
    table.add(f"{shortage}: slowest answer of RPC, ms", kind, 1000 * max(answers), at_most=1500)
