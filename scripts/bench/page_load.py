"""What open web UI pages cost an agent.

Ten threads read `/events` and poll the endpoints of all views every 2 s, which is more than a browser requests.
Meanwhile a service changes and the agent is pinged. Everything runs in a network namespace, with the invented members
of the `discovery` section. They have no coordinates, and a tenth of them offer the service.
"""

from __future__ import annotations

import contextlib
import http.client
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from scripts.bench.bench import Bench
from scripts.bench.discovery import LATE_S, start_agent
from serfmp.client import Client
from tests.harness import Endpoint
from tests.harness.discovery import DEADLINE_S, own_network
from tests.harness.gossip_capture import time_ping
from tests.harness.resources import cpu_time, pss_mb, quantile
from tests.harness.web_farm import answer_pings

PAGES: Final = 10
POLLED: Final = ("/overview", "/round-trips", "/coordinates", "/why", "/checks", "/values", "/rollouts")
POLL_PERIOD: Final = 2.0
MB_IN_MIB: Final = 1.048576


def measure(bench: Bench) -> None:
    """Ten open pages."""
    bench.require("ip")
    bench.require_root()
    sizes = {f"{members:,} members": members for members in bench.choose((10_000, 100), short=(100,))}
    table, seconds = bench.table(*sizes), bench.choose(12.0, short=1.0)
    with own_network(), answer_pings():
        for column in bench.turns(columns=table.columns):
            members = sizes[column]
            flags = ["-orchestration", f"-state-dir={bench.directory}/{members}-{time.monotonic_ns()}"]
            agent, server = start_agent(bench, members, {"many": members // 10}, flags)
            with Client(str(agent.options.rpc)) as client:
                client.set_value("app/color", b"green")  # a new agent without values answers 503
            memory, cpu, stop = pss_mb(agent.pid), cpu_time(agent.pid), threading.Event()
            delays, peak = [], memory
            with ThreadPoolExecutor(PAGES) as pool:
                pages = [pool.submit(_play_page, server.http or server.dns, stop) for _ in range(PAGES)]
                try:
                    began = time.monotonic()
                    while time.monotonic() < began + seconds:
                        delays.append(time_ping(agent, 2 * LATE_S))
                        if len(delays) % 50 == 0:
                            server.change(len(delays) % 100 == 0)
                            peak = max(peak, pss_mb(agent.pid))
                        time.sleep(0.005)
                    peak = max(peak, pss_mb(agent.pid))
                    share = (cpu_time(agent.pid) - cpu) / (time.monotonic() - began)
                finally:
                    stop.set()
                if min(page.result() for page in pages) < len(POLLED):
                    raise RuntimeError("a page did not get an answer from each route")
            table.add("memory that ten pages add at most, MB", column, (peak - memory) * MB_IN_MIB, at_most=11.3)
            table.add("late acks", column, sum(delay > LATE_S for delay in delays), at_most=0)
            table.add("ack, 99th percentile, ms", column, 1000 * quantile(delays, 0.99))
            table.add("CPU time of the agent, with these pings, %", column, 100 * share)
            agent.close()


def _play_page(at: Endpoint, stop: threading.Event) -> int:
    """Return the number of routes that have answered."""
    answered = set()
    with (
        contextlib.closing(http.client.HTTPConnection(at.host, at.port, DEADLINE_S)) as stream,
        contextlib.closing(http.client.HTTPConnection(at.host, at.port, DEADLINE_S)) as polls,
    ):
        stream.request("GET", "/events")
        with stream.getresponse() as events:
            if not any(line.startswith(b"data: ") for line in events):
                raise RuntimeError("a page got no snapshot")
            while True:  # the later events fit into the socket's buffer
                for path in POLLED:
                    polls.request("GET", path)
                    with polls.getresponse() as response:
                        if response.read() and response.status == 200:
                            answered.add(path)
                if stop.wait(POLL_PERIOD):
                    return len(answered)
