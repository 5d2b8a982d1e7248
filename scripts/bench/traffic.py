"""How soon a silent host leaves DNS, beside Serf's verdict, and how soon a failing check leaves a rendered file."""

from __future__ import annotations

import json
import random
import socket
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

from scripts.bench.bench import SERF, Bench
from scripts.bench.services import PORT, close_after_next_check, resolve
from scripts.bench.table import Table
from serfmp.config.template import WAIT
from serfmp.model.core_config import LAN
from serfmp.model.services.specs import CheckTiming
from tests.harness import Agent, Endpoint, eventually
from tests.harness.cluster import DEADLINE_S, wait_alive, wait_status
from tests.harness.discovery import running

POLL_S: Final = 0.01
TEMPLATE: Final = "{% for one in services.web | passing %}{{ one.address }} {% endfor %}"


class _Hosts:
    """Agents of one kind that offer the `web` service. Each of ours serves DNS."""

    def __init__(self, bench: Bench, kind: str, size: int) -> None:
        self._bench, self._kind = bench, kind
        self.agents: list[Agent] = []
        self.dns: dict[str, Endpoint] = {}
        for number in range(size):
            self.add(f"node-{number}", tags={"svc.web": str(PORT)})

    def add(self, node: str, flags: Sequence[str] = (), **options: Any) -> None:
        if self._kind != SERF:
            self.dns[node] = self._bench.launch.options(node).rpc
            flags = [*flags, f"-dns-addr={self.dns[node]}"]
        self.agents.append(self._bench.start(self._kind, node, join=self.agents[:1], extra=flags, **options))

    def wait_listed(self) -> None:
        """Wait until each agent answers with the addresses of exactly the `agents`."""
        expected = {agent.bind.host for agent in self.agents}
        behind = [self.dns[agent.node] for agent in self.agents if self._kind != SERF]

        def all_agree() -> bool:
            while behind and resolve(behind[-1]) == expected:
                behind.pop()
            return not behind

        eventually(all_agree, DEADLINE_S, f"DNS has {expected}", interval_s=POLL_S)

    def time_silent_host(self) -> float:
        """Pause an agent at a random moment of the probe period, and replace it afterward."""
        wait_alive(self.agents)
        self.wait_listed()
        time.sleep(LAN.probe_interval * (1 + random.random()))
        victim, began = self.agents.pop(1), time.monotonic()
        victim.pause_tree()
        if self._kind == SERF:
            wait_status(self.agents, victim.node, "failed")
        else:
            self.wait_listed()
        seconds = time.monotonic() - began
        wait_status(self.agents, victim.node, "failed")
        victim.kill()
        self.add(victim.node, bind=victim.bind, tags={"svc.web": str(PORT)})
        return seconds


def measure(bench: Bench) -> None:
    """Pause agents of a cluster of each kind, then fail the check of a service that a template lists."""
    table = bench.comparison()
    clusters = {kind: _Hosts(bench, kind, bench.choose(10, short=3)) for kind in table.columns}
    for kind in bench.turns(bench.choose(15, short=1), table.columns):
        label = "a silent host is out of every DNS answer (Serf: is shown as failed), s"
        table.add(label, kind, clusters[kind].time_silent_host(), at_most=0.5, times=SERF)
    for kind, hosts in clusters.items():
        if kind != SERF:
            _time_rendered_file(bench, table, kind, hosts)
        bench.close(hosts.agents)


def _time_rendered_file(bench: Bench, table: Table, kind: str, hosts: _Hosts) -> None:
    """Close a service's port. Each round has a new host, because a service that fails repeatedly is held down."""
    every, reader = bench.choose(CheckTiming().every, short=0.1), hosts.agents[0]
    config, source, out = (bench.directory / f"{kind}.{suffix}" for suffix in ("json", "j2", "out"))
    config.write_text(json.dumps({"services": [{"name": "web", "port": PORT, "check": {"tcp": True, "every": every}}]}))
    source.write_text(TEMPLATE)

    def wait_in_file(address: str, *, is_listed: bool) -> None:
        def is_right() -> bool:
            return out.exists() and (address in out.read_text().split()) == is_listed

        eventually(is_right, DEADLINE_S, f"the file follows {address}", interval_s=POLL_S)

    environment = [f"{name}={value}" for name, value in bench.environment(kind).items()]
    flags = f"-rpc-addr={reader.options.rpc}", f"-template={source}:{out}"
    with running(["env", *environment, sys.executable, "-P", "-m", "serfmp", "render", *flags], bench.directory):
        for number in range(bench.choose(5, short=1)):
            bench.log(f"{kind}: failing check {number + 1}")
            node = f"checked-{number}"
            bind = bench.launch.options(node).bind
            with socket.create_server((bind.host, PORT), backlog=1024) as listener:
                hosts.add(node, [f"-config-file={config}"], bind=bind)
                wait_in_file(bind.host, is_listed=True)
                time.sleep(bench.choose(3, short=0))  # until the join's event has passed
                close_after_next_check(listener)
            closed_at = time.monotonic()
            unlisted = lambda host=bind.host: host not in resolve(hosts.dns[reader.node])  # noqa: E731
            eventually(unlisted, DEADLINE_S, "DNS drops the instance", interval_s=POLL_S)
            unlisted_at = time.monotonic()
            wait_in_file(bind.host, is_listed=False)
            now = time.monotonic()
            label = f"a failing check is out of another host's rendered file (check every {every:g} s), s"
            table.add(label, kind, now - closed_at, at_most=every + 0.5 + WAIT[0])
            table.add("… after it is out of that host's DNS, s", kind, now - unlisted_at, at_most=WAIT[0] + 0.15)
