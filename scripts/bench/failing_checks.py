"""The detector's longest pause while many checks of one host fail in a large cluster.

`get-coordinate` does no work in the detector, so its slowest answer is an upper bound for the pause.
"""

from __future__ import annotations

import socket
import time
from typing import Final

from scripts.bench.bench import Bench
from scripts.bench.registrations import INSTANCES, invent_fleet
from serfmp.client import Client, ServiceState
from tests.harness import eventually
from tests.harness.discovery import own_network

SERVICES: Final = 30
PORT: Final = 8080


def measure(bench: Bench) -> None:
    """Measure the checkout, and another one if it is given."""
    bench.require("ip")
    bench.require_root()
    table = bench.table(*bench.kinds[: 1 if bench.against is None else 2])
    members = bench.choose(1000, short=20)
    label = f"longest pause of the detector while {SERVICES} checks fail among {members * INSTANCES:,} instances, ms"
    with own_network():
        for kind in bench.turns(1, table.columns):
            table.add(label, kind, 1000 * _find_longest_pause(bench, kind, members), at_most=250)


def _find_longest_pause(bench: Bench, kind: str, members: int) -> float:
    flags = [f"-service=app{number}:{PORT}" for number in range(SERVICES)]
    with (
        socket.create_server(("", PORT), backlog=4096) as server,
        bench.start(kind, "agent", extra=flags) as agent,
        invent_fleet(agent, members) as join,
        Client(str(agent.options.rpc)) as client,
    ):

        def has_records() -> bool:
            stats = client.stats()["serf"]
            return int(stats.get("records", "0")) >= members and stats["records_outdated"] == "0"

        def is_in(state: ServiceState) -> bool:
            return [one.state for one in client.services("app0")] == [state]

        join()
        eventually(has_records, 120, "all records have arrived", interval_s=0.5)
        eventually(lambda: is_in(ServiceState.PASSING), 60, "the service passes", interval_s=0.5)
        server.close()
        longest, until = 0.0, time.monotonic() + bench.choose(15, short=1)
        while (begun := time.monotonic()) < until:
            client.coordinate(agent.node)
            longest = max(longest, time.monotonic() - begun)
            time.sleep(0.005)
        eventually(lambda: is_in(ServiceState.FAILING), 60, "the service fails", interval_s=0.5)
    return longest
