"""Memory of the only agent of a host: a plain one beside Serf, and one with all features beside a Consul server."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from scripts.bench.bench import Bench
from tests.harness import eventually
from tests.harness.addresses import Endpoint
from tests.harness.discovery import ask_dns, conda_program, http_get, own_network, running
from tests.harness.resources import anonymous_mb, pss_mb

CONSUL: Final = "Consul server"

DNS: Final = Endpoint("127.0.0.1", 8600)
HTTP: Final = Endpoint("127.0.0.1", 8500)
"""Consul's default addresses. Our agent gets them too."""


def measure(bench: Bench) -> None:
    """Run one agent at a time, so that it pays alone for its libraries. Each answers DNS and HTTP before it is read."""
    bench.require("ip")
    bench.require_root()
    consul = conda_program("consul")
    plain = bench.table()
    table = bench.table(*bench.kinds[: 1 if bench.against is None else 2], *([CONSUL] if consul else []))
    key = base64.b64encode(os.urandom(32)).decode()
    with own_network():
        for kind in bench.turns(bench.choose(3, short=1)):
            with bench.start(kind, "node") as agent:
                time.sleep(bench.choose(2, short=0))
                plain.add("a plain agent: memory, MiB", kind, pss_mb(agent.pid), at_most=48)
        for number, kind in enumerate(bench.turns(bench.choose(3, short=1), table.columns)):
            home = bench.directory / str(number)
            home.mkdir()
            with (
                consul_server(consul, home, key) if consul and kind == CONSUL else _agent(bench, kind, home, key) as pid
            ):
                eventually(is_serving, 60, f"{kind} lists its service", ignoring=(OSError,), interval_s=0.2)
                ask_dns(DNS, "web.service.serf")
                time.sleep(bench.choose(5, short=0))
                table.add("a full agent: memory, MiB", kind, pss_mb(pid), at_most=79)
                table.add("… without the pages of files, MiB", kind, anonymous_mb(pid))


@contextlib.contextmanager
def _agent(bench: Bench, kind: str, home: Path, key: str) -> Iterator[int]:
    settings = {
        "encrypt_key": key,
        "dns_addr": str(DNS),
        "http_addr": str(HTTP),
        "orchestration": True,
        "state_dir": str(home / "state"),
        "services": [{"name": "web", "port": HTTP.port, "check": {"tcp": True}}],
    }
    (home / "agent.json").write_text(json.dumps(settings))
    bind = Endpoint(HTTP.host, 7946)
    with bench.start(kind, "node", bind=bind, extra=[f"-config-file={home}/agent.json"]) as agent:
        yield agent.pid


@contextlib.contextmanager
def consul_server(program: str, home: Path, key: str) -> Iterator[int]:
    """Run a single Consul server that stores its data in `home`, and yield its process ID."""
    settings = {
        "server": True,
        "bootstrap_expect": 1,
        "bind_addr": HTTP.host,
        "encrypt": key,
        "domain": "serf",
        "data_dir": str(home / "state"),
        "disable_update_check": True,
        "services": [{"name": "web", "port": HTTP.port, "check": {"tcp": str(HTTP), "interval": "2s"}}],
    }
    (home / "consul.json").write_text(json.dumps(settings))
    with running([program, "agent", "-config-file=consul.json"], home) as process:
        yield process.pid


def is_serving() -> bool:
    """Return whether the agent at `HTTP` lists its service."""
    reply = http_get(HTTP, "/v1/health/service/web?passing")
    return reply.status == 200 and bool(reply.json())
