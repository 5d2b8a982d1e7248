"""Requests through haproxy during rollouts.

The handler stops nginx for 0.3 s on each of six servers, two at a time, under 100 requests per second. haproxy follows
DNS, without retries or checks of its own, so only the drain protects a request. The broken release lacks the page that
the health check requests.
"""

from __future__ import annotations

import http.client
import json
import re
import subprocess
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from scripts.bench.bench import Bench
from tests.harness import LoopbackAllocator, eventually
from tests.harness.addresses import Endpoint
from tests.harness.agents import ROOT
from tests.harness.load import Repeater
from tests.harness.rollouts import Fleet, states

EXAMPLE: Final = ROOT / "examples" / "deploy"
DRAINED: Final = "with -drain"
UNDRAINED: Final = "without"

RATE: Final = 100
"""Requests a second."""

DEPLOY: Final = """\
cd {directory}/$SERF_SELF_NAME
kill "$(cat nginx.pid)"
while [ -e nginx.pid ]; do sleep 0.02; done
ln -sfn "../$payload" current
sleep 0.3
touch start
until [ -e nginx.pid ]; do sleep 0.02; done
"""
"""Stops nginx for a moment, as the upgrade of a package does. The section starts it again when `start` appears."""


def measure(bench: Bench) -> None:
    """Restart six nginx servers behind haproxy under constant requests; then roll out a release without a page.

    haproxy has the configuration of the example without retries and with no checks of its own: only the drain protects
    a request. The column without a drain shows that requests would fail.
    """
    bench.require("nginx", "haproxy")
    size, window = bench.choose((6, 2), short=(2, 1))
    table = bench.table(DRAINED, UNDRAINED)
    with ExitStack() as stack:
        site = _Site(bench, stack, size)

        def roll(payload: str, *flags: str) -> tuple[list[str], Counter[str]]:
            bench.log(f"{payload} {' '.join(flags)}")
            site.fleet.hook(payload, DEPLOY.format(directory=bench.directory))
            pages: Counter[str] = Counter()
            with Repeater(RATE, lambda: pages.update([site.get()])):
                words = ["deploy", payload, "-node=web.*", "-canary=1", f"-parallel={window}", "-format=json", *flags]
                return list(states(site.fleet.run("web0", *words)).values()), pages

        for payload, column in bench.choose((("v2", UNDRAINED), ("v3", DRAINED)), short=(("v3", DRAINED),)):
            found, pages = roll(payload, *(["-drain=1s"] if column == DRAINED else []))
            if found != ["ok"] * size:
                raise RuntimeError(f"the servers are {found} after a good release")
            site.wait_for(payload, size)
            table.add(f"a release on {size} servers: failed requests", column, pages[""], at_most=0)
            table.add("… of all requests", column, pages.total())
        found, pages = roll("broken", "-drain=1s", "-gate=1s")
        if found != ["unhealthy", *["waiting"] * (size - 1)] or site.fleet.begun("broken") != ["web0"]:
            raise RuntimeError(f"the broken release has not stopped at the canary: {found}")
        table.add("a broken release, which stops at the canary: failed requests", DRAINED, pages[""], at_most=0)
        table.add("… of all requests, during the broken release", DRAINED, pages.total())


class _Site:
    """haproxy, and web servers with their agents. `stack` ends all processes."""

    def __init__(self, bench: Bench, stack: ExitStack, size: int) -> None:
        self._directory = directory = bench.directory
        self._stack = stack
        loopback = stack.enter_context(LoopbackAllocator())
        host = loopback.address()
        self._front, dns = loopback.endpoint(host), loopback.endpoint(host)
        self.fleet = Fleet(bench.launch, directory / "fleet", profile="lan", env=bench.environment())
        for release in ("v1", "v2", "v3", "broken"):
            (directory / release).mkdir()
            (directory / release / ("other.html" if release == "broken" else "index.html")).write_text(release)
        for number in range(size):
            bind = loopback.endpoint()
            self._add_server(f"web{number}", bind, loopback.endpoint(bind.host), [] if number else [f"-dns-addr={dns}"])
        self.fleet.wait_alive()
        stack.enter_context(Repeater(50, self._start_servers))
        config = re.sub(r" +(default-server check|retry-on) .*\n", "", (EXAMPLE / "haproxy.cfg").read_text())
        config += "    retries 0\n    http-response set-header Backend %si\n"
        config = config.replace("127.0.0.1:8600", str(dns)).replace("127.0.0.1:8080", str(self._front))
        (directory / "haproxy.cfg").write_text(config)
        self._spawn(directory, "haproxy", "-f", "haproxy.cfg")
        self._backends: set[str | None] = set()
        self.wait_for("v1", size)

    def get(self) -> str:
        """Return the page through haproxy; nothing if the request fails."""
        try:
            with closing(http.client.HTTPConnection(self._front.host, self._front.port, timeout=5)) as connection:
                connection.request("GET", "/")
                response = connection.getresponse()
                if response.status != http.client.OK:
                    return ""
                self._backends.add(response.getheader("Backend"))
                return response.read().decode()
        except (OSError, http.client.HTTPException):
            return ""

    def wait_for(self, release: str, size: int) -> None:
        """Wait until haproxy uses all servers, and they serve this release."""

        def is_served() -> bool:
            self._backends = set()
            return {self.get() for _ in range(2 * size)} == {release} and len(self._backends) == size

        eventually(is_served, 60, f"all servers serve {release}", interval_s=0.1)

    def _add_server(self, node: str, bind: Endpoint, listen: Endpoint, flags: list[str]) -> None:
        home = self._directory / node
        home.mkdir()
        (home / "current").symlink_to("../v1")
        (home / "listen.conf").write_text(f"listen {listen};")
        (home / "nginx.conf").write_text((EXAMPLE / "nginx.conf").read_text())
        (home / "start").touch()
        service = {"name": "web", "port": listen.port, "check": {"http": "/index.html", "every": "250ms"}}
        (home / "agent.json").write_text(json.dumps({"services": [service]}))
        self.fleet.add(node, bind=bind, extra=[f"-config-file={home}/agent.json", *flags])

    def _start_servers(self) -> None:
        for request in self._directory.glob("web*/start"):
            request.unlink()
            home = request.parent
            self._spawn(home, "nginx", "-p", str(home), "-c", "nginx.conf", "-g", "daemon off; master_process off;")

    def _spawn(self, home: Path, *command: str) -> None:
        with (home / f"{command[0]}.log").open("a") as log:
            process = self._stack.enter_context(subprocess.Popen(command, cwd=home, stdout=log, stderr=log))
        self._stack.callback(process.kill)
