"""The hosts of the demo. Each is an agent, a web server in a thread, and a directory that `handler.py` writes to."""

from __future__ import annotations

import socket
import socketserver
import sys
import threading
import time
from contextlib import ExitStack, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Final

from serfmp.client import Client, ClientError
from serfmp.errors import UserError
from serfmp.events.handlers.backlog_marks import read_marks
from serfmp.system.sockets import prepare_to_bind
from serfmp.testing.cluster import HOST, Cluster

ZONES: Final = {"web1": "east", "web2": "east", "web3": "west", "web4": "west", "web5": "north"}

KINDS: Final = ("http", "dns", "rpc", "gossip", "web")
"""The kinds of port that each demo host has, in the order in which they are numbered."""

PORTS: Final = len(KINDS) * len(ZONES)

BAD_RELEASE: Final = "v3"
"""The release that installs, but then fails its health check."""

BACK_AFTER: Final = 20.0
"""Seconds after which a broken service or a stopped agent recovers."""


def require_free_ports(first: int) -> None:
    """Raise `UserError` if a port of the demo is in use."""
    for port in range(first, first + PORTS):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            prepare_to_bind(tcp)
            try:
                tcp.bind((HOST, port))
                udp.bind((HOST, port))
            except OSError as error:
                raise UserError(
                    f"Cannot use {HOST}:{port}: {error.strerror}. The demo needs the ports {first} to "
                    f"{first + PORTS - 1}. Stop the program that uses it, or choose another first port with --port."
                ) from None


class WebHost:
    """A demo host, started on creation. Its agent stops with the cluster, and its web server when `servers` closes."""

    def __init__(self, name: str, cluster: Cluster, first_port: int, servers: ExitStack) -> None:
        first = first_port + list(ZONES).index(name)
        self.ports = {kind: first + number * len(ZONES) for number, kind in enumerate(KINDS)}
        self._broken_at: float | None = None
        self._site = cluster.directory / f"site-{name}"
        self._site.mkdir()
        self._state = cluster.directory / f"state-{name}"
        (self._site / "release").write_bytes(b"v1")
        server = servers.enter_context(_WebServer(self.ports["web"], self._site))
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        servers.callback(server.shutdown)
        handler = {"run": [sys.executable, "-I", "-S", Path(__file__).with_name("handler.py")], "cwd": self._site}
        events = ["query:deploy", "query:release", "user:break", "user:crash", "user:fail"]
        check = {"http": "/health", "every": "1s", "rise": 1, "fall": 2}
        self._node = cluster.add(
            name,
            bind=self.address("gossip"),
            rpc_addr=self.address("rpc"),
            http_addr=self.address("http"),
            dns_addr=self.address("dns"),
            state_dir=str(self._state),
            tags={"role": "web", "zone": ZONES[name]},
            services=[{"name": "web", "port": self.ports["web"], "check": check}],
            event_handlers=[{"name": "demo", "on": events, **handler}],
        )

    def address(self, kind: str) -> str:
        """Return this host's `host:port` address for a kind of listener, such as `http` or `rpc`."""
        return f"{HOST}:{self.ports[kind]}"

    def _is_idle(self) -> bool:
        """Return whether the next agent would find no unfinished run, such as that of `crash`, to count as a drop."""
        with suppress(ClientError), Client(self._node.address) as client:
            if any(handler.running or handler.queued for handler in client.handlers()):
                return False
        return not any(mark.runs for mark in read_marks(str(self._state / "agent")))

    def poll(self) -> str:
        """Crash the agent if requested, or repair the host when due. Return a message about the change, or ""."""
        node, crash, broken = self._node, self._site / "crash", self._site / "break"
        if crash.exists() and self._is_idle():
            node.kill()
            crash.unlink()
        if self._broken_at is None:
            if broken.exists() or not node.is_running:
                self._broken_at = time.monotonic()
                return f"The {'service' if node.is_running else 'agent'} on {node.name} is down."
        elif time.monotonic() > self._broken_at + BACK_AFTER:
            self._broken_at = None
            broken.unlink(missing_ok=True)
            if not node.is_running:
                node.restart()
            return f"{node.name} has recovered."
        return ""


class _WebServer(socketserver.ThreadingTCPServer):
    """A demo host's web server. It avoids `HTTPServer`'s reverse DNS lookup, which takes 35 s on some Macs."""

    daemon_threads = True

    def __init__(self, port: int, site: Path) -> None:
        self.site = site
        super().__init__((HOST, port), _Response)

    def server_bind(self) -> None:
        prepare_to_bind(self.socket)
        super().server_bind()

    def handle_error(self, request: object, client_address: object) -> None:
        """Suppress the traceback when a client disconnects mid-request, as a crashing agent does."""


class _Response(BaseHTTPRequestHandler):
    server: _WebServer

    def do_GET(self) -> None:
        site = self.server.site
        release = (site / "release").read_bytes()
        is_broken = (site / "break").exists() or release == BAD_RELEASE.encode()
        self.send_response_only(HTTPStatus.SERVICE_UNAVAILABLE if is_broken else HTTPStatus.OK)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.write(b"broken\n" if is_broken else b"ok, version %s\n" % release)
