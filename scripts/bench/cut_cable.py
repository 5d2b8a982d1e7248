"""What clients of haproxy notice when the cable of a web server is cut.

Five nginx hosts and a load balancer host are network namespaces. Two haproxy processes follow the DNS of the load
balancer's agent with `server-template`. One has the manual's settings, and the other lacks their retries and checks.
Each gets 100 requests per second, whether or not earlier ones were answered. The router drops all packets of one host
for longer than Serf needs for its verdict.
"""

from __future__ import annotations

import http.client
import random
import re
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final, NamedTuple

from scripts.bench.bench import Bench
from scripts.bench.table import Table
from tests.harness import Agent, Endpoint, eventually
from tests.harness.agents import ROOT
from tests.harness.cluster import DEADLINE_S, wait_alive
from tests.harness.discovery import running
from tests.harness.load import Repeater
from tests.harness.routed_hosts import RoutedHost, dropping, router

MANUAL: Final = ROOT / "docs/reference/discovery.md"
RATE: Final = 100
WEB_PORT: Final = 8000
CUT_S: Final = 9.0
TIMEOUT_S: Final = 5
DELAYED_S: Final = 0.9
"""Seconds from which a request counts as delayed. haproxy retries after its connect timeout of 1 s."""

FRONTS: Final = {"the manual's settings": 8080, "no retries or checks": 8081}
"""The port of each haproxy."""


class _Result(NamedTuple):
    server: str
    """The address of the web server that answered; empty if the request failed."""
    seconds: float


def measure(bench: Bench) -> None:
    """Measure the checkout, and another one if it is given."""
    bench.require("ip", "iptables-restore", "nginx", "haproxy")
    bench.require_root()
    table = bench.table(*bench.kinds[: 1 if bench.against is None else 2])
    for kind in table.columns:
        with router(), ExitStack() as stack:
            balancer, *webs = (RoutedHost(stack) for _ in range(bench.choose(6, short=3)))
            agents = _start_agents(bench, kind, balancer, webs)
            stack.callback(bench.close, agents)
            for web in webs:
                _start_nginx(stack, bench.directory / web.address, web)
            for port in FRONTS.values():
                _start_haproxy(stack, bench.directory / f"{balancer.address}-{port}", balancer, port)
            for number in range(bench.choose(9, short=1) * bench.repeat):
                bench.log(f"{kind}: cut {number + 1}")
                wait_alive(agents)
                with balancer.entered():
                    _wait_for_servers(len(webs))
                _cut(table, kind, balancer, webs[number % len(webs)], bench.choose(CUT_S, short=1.0))


def _start_agents(bench: Bench, kind: str, balancer: RoutedHost, webs: list[RoutedHost]) -> list[Agent]:
    agents: list[Agent] = []
    for host in (balancer, *webs):
        flag = "-dns-addr=127.0.0.1:8600" if host is balancer else f"-tag=svc.web={WEB_PORT}"
        addresses = {"bind": Endpoint(host.address, 7946), "rpc": Endpoint(host.address, 7373)}
        node, prefix = f"node-{len(agents)}", host.namespace.prefix
        agents.append(bench.start(kind, node, join=agents[:1], prefix=prefix, extra=[flag], **addresses))
    return agents


def _start_nginx(stack: ExitStack, directory: Path, host: RoutedHost) -> None:
    directory.mkdir()
    (directory / "nginx.conf").write_text(
        "daemon off; master_process off; error_log stderr; pid nginx.pid; events { }"
        f"http {{ access_log off; server {{ listen {WEB_PORT}; return 200 $server_addr; }} }}"
    )
    stack.enter_context(running([*host.namespace.prefix, "nginx", "-p", str(directory), "-c", "nginx.conf"], directory))


def _start_haproxy(stack: ExitStack, directory: Path, host: RoutedHost, port: int) -> None:
    config = MANUAL.read_text(encoding="utf-8").partition("```haproxy\n")[2].partition("```")[0]
    if port == FRONTS["no retries or checks"]:
        config = re.sub(r" +(default-server check|retry-on) .*\n", "", config) + "    retries 0\n"
    directory.mkdir()
    (directory / "haproxy.cfg").write_text(
        f"defaults\n timeout client {TIMEOUT_S}s\n timeout server {TIMEOUT_S}s\n{config}"
        f"frontend front\n mode http\n bind 127.0.0.1:{port}\n default_backend web\n"
    )
    stack.enter_context(running([*host.namespace.prefix, "haproxy", "-f", "haproxy.cfg"], directory))


def _get(port: int) -> _Result:
    began = time.monotonic()
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", "/")
            response = connection.getresponse()
            server = response.read().decode() if response.status == http.client.OK else ""
    except (OSError, http.client.HTTPException):
        server = ""
    return _Result(server, time.monotonic() - began)


def _wait_for_servers(count: int) -> None:
    def uses_all() -> bool:
        found = [{_get(port).server for _ in range(2 * count)} for port in FRONTS.values()]
        return all(len(servers) == count and "" not in servers for servers in found)

    eventually(uses_all, DEADLINE_S, "haproxy uses all servers", interval_s=0.2)


def _cut(table: Table, kind: str, balancer: RoutedHost, victim: RoutedHost, seconds: float) -> None:
    requests: dict[int, list[Future[_Result]]] = {port: [] for port in FRONTS.values()}

    def send() -> None:
        for port, sent in requests.items():
            sent.append(threads.submit(_get, port))

    with ThreadPoolExecutor(2 * RATE) as threads, ExitStack() as load:
        with balancer.entered():
            load.enter_context(Repeater(RATE, send))
        time.sleep(1 + random.random())  # any moment between two probes
        with dropping(f"-s {victim.address}", f"-d {victim.address}"):
            time.sleep(seconds)
            load.close()
            threads.shutdown()
    for label, port in FRONTS.items():
        results = [request.result() for request in requests[port]]
        table.add(f"{label}: failed requests", kind, sum(not one.server for one in results))
        if port != FRONTS["no retries or checks"]:
            delayed = sum(bool(one.server) and one.seconds >= DELAYED_S for one in results)
            table.add(f"{label}: requests delayed by a retry", kind, delayed)
