"""nginx servers with agents behind haproxy, for the sections that send requests during a rollout.

haproxy has the configuration of the example, without retries or checks of its own. It follows DNS, so only a drain
protects a request.
"""

from __future__ import annotations

import http.client
import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from typing import Any, Final, NamedTuple

from tests.harness import eventually
from tests.harness.addresses import Endpoint
from tests.harness.agents import ROOT
from tests.harness.load import Repeater
from tests.harness.rollouts import Fleet

EXAMPLE: Final = ROOT / "examples" / "deploy"

RELEASES: Final = ("v1", "v2", "v3", "broken")
"""The payloads of `deploy`. Servers start with the first. The last lacks the page that the health check requests."""

DEPLOY: Final = """\
cd {directory}/$SERF_SELF_NAME
kill "$(cat nginx.pid)"
while [ -e nginx.pid ]; do sleep 0.02; done
ln -sfn "../$payload" current
sleep 0.3
touch start
until [ -e nginx.pid ]; do sleep 0.02; done
"""
"""Stops nginx for a moment, as the upgrade of a package does. `WebSite` starts it again when `start` appears."""


class Server(NamedTuple):
    """Where nginx listens, and the options of its agent. nginx starts with the agent's `prefix`, if there is one."""

    listen: Endpoint
    options: Mapping[str, Any]


class WebSite:
    """haproxy on the host of the first server, and web servers named `web0` and so on. `stack` ends their processes.

    haproxy listens at `front`, and the first agent serves DNS at `dns`. `timeout_s` replaces the timeouts of haproxy
    and of `get`, for networks on which TCP has to retransmit.
    """

    def __init__(
        self,
        stack: ExitStack,
        fleet: Fleet,
        servers: Sequence[Server],
        *,
        front: Endpoint,
        dns: Endpoint,
        timeout_s: int | None = None,
    ) -> None:
        self._stack, self.fleet, self._front, self._timeout_s = stack, fleet, front, timeout_s or 5
        self._directory = directory = fleet.directory
        self._servers = {f"web{number}": server for number, server in enumerate(servers)}
        for release in RELEASES:
            (directory / release).mkdir()
            (directory / release / ("other.html" if release == "broken" else "index.html")).write_text(release)
            fleet.hook(release, DEPLOY.format(directory=directory))
        for node, server in self._servers.items():
            self._add_server(node, server, [f"-dns-addr={dns}"] if node == "web0" else [])
        fleet.wait_alive()
        stack.enter_context(Repeater(50, self._start_servers))
        config = re.sub(r" +(default-server check|retry-on) .*\n", "", (EXAMPLE / "haproxy.cfg").read_text())
        config += "    retries 0\n    http-response set-header Backend %si\n"
        if timeout_s is not None:
            config = re.sub(r"(timeout (connect|client|server)) .*", rf"\1 {timeout_s}s", config)
        config = config.replace("127.0.0.1:8600", str(dns)).replace("127.0.0.1:8080", str(self._front))
        (directory / "haproxy.cfg").write_text(config)
        self._spawn("web0", "haproxy", "-f", str(directory / "haproxy.cfg"))
        self._backends: set[str | None] = set()
        self.wait_for("v1")

    def get(self) -> str:
        """Return the page through haproxy; nothing if the request fails."""
        try:
            with closing(
                http.client.HTTPConnection(self._front.host, self._front.port, timeout=self._timeout_s)
            ) as connection:
                connection.request("GET", "/")
                response = connection.getresponse()
                if response.status != http.client.OK:
                    return ""
                self._backends.add(response.getheader("Backend"))
                return response.read().decode()
        except (OSError, http.client.HTTPException):
            return ""

    def wait_for(self, release: str) -> None:
        """Wait until haproxy uses all servers, and they serve this release."""
        size = len(self._servers)

        def is_served() -> bool:
            self._backends = set()
            return {self.get() for _ in range(2 * size)} == {release} and len(self._backends) == size

        eventually(is_served, 60, f"all servers serve {release}", interval_s=0.1)

    def _add_server(self, node: str, server: Server, flags: list[str]) -> None:
        home, listen = self._directory / node, server.listen
        home.mkdir()
        (home / "current").symlink_to("../v1")
        (home / "listen.conf").write_text(f"listen {listen};")
        (home / "nginx.conf").write_text((EXAMPLE / "nginx.conf").read_text())
        (home / "start").touch()
        service = {"name": "web", "port": listen.port, "check": {"http": "/index.html", "every": "250ms"}}
        (home / "agent.json").write_text(json.dumps({"services": [service]}))
        extra = [f"-config-file={home}/agent.json", *flags, *server.options.get("extra", ())]
        self.fleet.add(node, **{**server.options, "extra": extra})

    def _start_servers(self) -> None:
        for request in self._directory.glob("web*/start"):
            request.unlink()
            home = request.parent
            self._spawn(
                home.name, "nginx", "-p", str(home), "-c", "nginx.conf", "-g", "daemon off; master_process off;"
            )

    def _spawn(self, node: str, *command: str) -> None:
        home, prefix = self._directory / node, self._servers[node].options.get("prefix", ())
        with (home / f"{command[0]}.log").open("a") as log:
            process = self._stack.enter_context(subprocess.Popen([*prefix, *command], cwd=home, stdout=log, stderr=log))
        self._stack.callback(process.kill)
