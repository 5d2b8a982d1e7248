"""Requests through haproxy during rollouts.

The handler stops nginx for 0.3 s on each of six servers, two at a time, under 100 requests per second. haproxy follows
DNS, without retries or checks of its own, so only the drain protects a request. The broken release lacks the page that
the health check requests.
"""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from typing import Final

from scripts.bench.bench import Bench
from scripts.bench.web_site import Server, WebSite
from tests.harness import LoopbackAllocator
from tests.harness.load import Repeater
from tests.harness.rollouts import Fleet, states

DRAINED: Final = "with -drain"
UNDRAINED: Final = "without"

RATE: Final = 100
"""Requests a second."""


def measure(bench: Bench) -> None:
    """Restart six nginx servers behind haproxy under constant requests; then roll out a release without a page.

    haproxy has the configuration of the example without retries and with no checks of its own: only the drain protects
    a request. The column without a drain shows that requests would fail.
    """
    bench.require("nginx", "haproxy")
    size, window = bench.choose((6, 2), short=(2, 1))
    table = bench.table(DRAINED, UNDRAINED)
    with ExitStack() as stack:
        loopback = stack.enter_context(LoopbackAllocator())
        binds, balancer = [loopback.endpoint() for _ in range(size)], loopback.address()
        servers = [Server(loopback.endpoint(bind.host), {"bind": bind}) for bind in binds]
        fleet = Fleet(bench.launch, bench.directory / "fleet", profile="lan", env=bench.environment())
        site = WebSite(stack, fleet, servers, front=loopback.endpoint(balancer), dns=loopback.endpoint(balancer))

        def roll(payload: str, *flags: str) -> tuple[list[str], Counter[str]]:
            bench.log(f"{payload} {' '.join(flags)}")
            pages: Counter[str] = Counter()
            with Repeater(RATE, lambda: pages.update([site.get()])):
                words = ["deploy", payload, "-node=web.*", "-canary=1", f"-parallel={window}", "-format=json", *flags]
                return list(states(site.fleet.run("web0", *words)).values()), pages

        for payload, column in bench.choose((("v2", UNDRAINED), ("v3", DRAINED)), short=(("v3", DRAINED),)):
            found, pages = roll(payload, "-drain=1s" if column == DRAINED else "-drain=0")
            if found != ["ok"] * size:
                raise RuntimeError(f"the servers are {found} after a good release")
            site.wait_for(payload)
            table.add(f"a release on {size} servers: failed requests", column, pages[""], at_most=0)
            table.add("… of all requests", column, pages.total())
        found, pages = roll("broken", "-drain=1s", "-gate=1s")
        if found != ["unhealthy", *["waiting"] * (size - 1)] or site.fleet.begun("broken") != ["web0"]:
            raise RuntimeError(f"the broken release has not stopped at the canary: {found}")
        table.add("a broken release, which stops at the canary: failed requests", DRAINED, pages[""], at_most=0)
        table.add("… of all requests, during the broken release", DRAINED, pages.total())
