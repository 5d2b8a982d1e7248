"""haproxy and Traefik with the recipes of the manual, and a client that sends requests through both all the time."""

import asyncio
import re
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

from tests.day.hosts import Host
from tests.harness.agents import ROOT

PORTS = {"haproxy": 80, "Traefik": 81}
INTERVAL_S = 1 / 15
"""Seconds between two requests to each balancer. A request does not wait for the one before it."""

TIMEOUT_S = 5.0
"""Seconds after which a request has failed."""

REQUEST = b"GET / HTTP/1.0\r\nHost: web.example.com\r\n\r\n"

HAPROXY = f"""
global
    nbthread 1
    maxconn 500
defaults
    mode http
    timeout connect 1s
    timeout client 30s
    timeout server 30s
frontend all
    bind :{PORTS["haproxy"]}
    default_backend web
"""

TRAEFIK = f"""
global: {{checkNewVersion: false, sendAnonymousUsage: false}}
entryPoints: {{web: {{address: ':{PORTS["Traefik"]}'}}}}
"""


@dataclass(slots=True)
class Request:
    """A request, with times of the monotonic clock. When it has ended, it has either a page or an error."""

    balancer: str
    began: float
    ended: float | None = None
    page: str = ""
    error: str = ""


def start_balancers(host: Host, traefik: str) -> None:
    """Start both balancers on a host. `traefik` is the path of that program."""
    manual = (ROOT / "docs/discovery.md").read_text()
    recipes = dict(re.findall(r"^```(\w+)\n(.*?)^```", manual, re.MULTILINE | re.DOTALL))
    (host.directory / "haproxy.cfg").write_text(HAPROXY + recipes["haproxy"])
    (host.directory / "traefik.yml").write_text(TRAEFIK + recipes["traefik"])
    host.spawn("haproxy", ["haproxy", "-db", "-f", "haproxy.cfg"])
    host.spawn("traefik", [traefik, "--configFile=traefik.yml"])
    for port in PORTS.values():
        host.await_port(port)


@contextmanager
def sending(address: str) -> Iterator[list[Request]]:
    """Send requests to the balancers at an address inside the block. Provide the growing list of all of them."""
    requests: list[Request] = []
    stop = threading.Event()

    async def send_all() -> None:
        async with asyncio.TaskGroup() as tasks:
            while not stop.is_set():
                for balancer in PORTS:
                    requests.append(Request(balancer, time.monotonic()))
                    tasks.create_task(_send(address, requests[-1]))
                await asyncio.sleep(INTERVAL_S)

    client = threading.Thread(target=asyncio.run, args=[send_all()])
    client.start()
    try:
        yield requests
    finally:
        stop.set()
        client.join()


async def _send(address: str, request: Request) -> None:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_connection(address, PORTS[request.balancer])
            with closing(writer):
                writer.write(REQUEST)
                response = (await reader.read()).decode(errors="replace")
    except OSError as error:
        request.error = repr(error)
    else:
        head, _, body = response.partition("\r\n\r\n")
        if head.split()[1:2] == ["200"] and body.strip():
            request.page = body.strip()
        else:
            request.error = head.partition("\r\n")[0] or "no response"
    request.ended = time.monotonic()
