"""For how long ordinary operations leave a balancer without servers, beside Consul with three servers.

Each figure has a world of its own, the same as in the day in production (`tests/day`). Worlds are mostly idle, so
several run side by side.

Three web hosts and a load balancer host are network namespaces. Agents get the signals and directories of the shipped
unit, and the web hosts are the seeds. For Consul, the web hosts are the three servers, and a restart is a SIGTERM. Both
check an nginx page every 2 s, with default settings otherwise.

A client on the load balancer host polls `/v1/health/service/web?passing` every 50 ms, and keeps its last list after an
error. An outage is the time during which a healthy instance exists but that list has none; "never" means that the list
stayed empty or wrong for 45 s. The database fails for 7 to 9 s each time. Services are killed at random moments between
two checks.

Consul needs two of its three servers to change its list, so it lists two lost hosts until one of them returns.
"""

from __future__ import annotations

import contextlib
import json
import math
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final

from scripts.bench.bench import OTHER, OURS, Bench
from tests.day.hosts import DEADLINE_S, WEB_PORT, Host, WebHost
from tests.day.judge import ask_health
from tests.day.world import HTTP, PROGRAMS, World, at_once
from tests.harness import NeverHeld, eventually
from tests.harness.agents import ROOT
from tests.harness.discovery import conda_program
from tests.harness.waiting import let_pass

CONSUL: Final = "Consul"
CONSUL_RPC_PORT: Final = 8300
SIDE_BY_SIDE: Final = 4

POLL_S: Final = 0.05
CHECK_INTERVAL_S: Final = 2.0
"""The interval of our default check, which Consul gets too."""

CUT_OFF_S: Final = 40.0
DATABASE_DOWN_S: Final = 7.0
"""Long enough for three failures in a row of a default check."""

AFTERMATH_S: Final = 10.0
"""Minimum seconds for which the list is watched after an operation."""

NEVER_S: Final = 45.0
"""Seconds after which something that has not happened counts as "never"."""


class ConsulHost(Host):
    """A host with a client agent of Consul."""

    program = "consul"

    def install(self, seeds: Sequence[str], key: str, **_: Any) -> None:
        """Write the configuration. The addresses of DNS and HTTP are Consul's defaults."""
        own = {"node_name": self.name, "bind_addr": self.address, "data_dir": "data", "disable_update_check": True}
        own |= {"retry_join": list(seeds), "encrypt": key}
        if isinstance(self, WebHost):
            check = {"http": f"http://{self.address}:{WEB_PORT}/health", "interval": f"{CHECK_INTERVAL_S:g}s"}
            own |= {"server": True, "bootstrap_expect": len(seeds)}
            own |= {"service": {"name": "web", "port": WEB_PORT, "check": check}}
        (self.directory / "consul.json").write_text(json.dumps(own))

    def start_agent(self) -> None:
        """Start the agent, and wait until it listens."""
        self.spawn("agent", [self.program, "agent", "-config-file=consul.json"])
        self.await_port(HTTP.port)
        self.status = "alive"

    def restart_agent(self) -> None:
        """Restart the agent with the default signal of systemd, at which a server does not leave."""
        self.end_agent("SIGTERM", is_restart=True)
        self.start_agent()


class ConsulWebHost(ConsulHost, WebHost):
    """A web host with a server agent of Consul."""


class ConsulWorld(World):
    """A world whose three web hosts are the servers of Consul."""

    gossip_port = 8301
    balancer_type = ConsulHost
    web_type = ConsulWebHost


class Client:
    """A client on the balancer host that polls the passing instances. After an error it keeps its last list."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.nodes: list[str] = []
        self.outage_s = 0.0
        """Seconds in which a healthy instance existed, and the list had none."""
        self._stop = threading.Event()

    @contextlib.contextmanager
    def polling(self) -> Iterator[None]:
        """Keep the list and the outage up to date inside the block."""
        # A request that hangs ends with the world, so only the counter is awaited.
        threading.Thread(target=self._poll, daemon=True).start()
        counter = threading.Thread(target=self._count)
        counter.start()
        try:
            yield
        finally:
            self._stop.set()
            counter.join()

    def _poll(self) -> None:
        while not self._stop.wait(POLL_S):
            with contextlib.suppress(OSError, AssertionError, HTTPException):
                self.nodes = ask_health(self.world.balancer)

    def _count(self) -> None:
        before = time.monotonic()
        while not self._stop.wait(POLL_S / 2):
            now = time.monotonic()
            healthy = {web.name for web in self.world.list_healthy()}
            if healthy and healthy.isdisjoint(self.nodes):
                self.outage_s += now - before
            before = now

    def time_until_right(self) -> float:
        """Return the seconds until the list has exactly the healthy instances; infinity after `NEVER_S`."""
        began, healthy = time.monotonic(), [web.name for web in self.world.list_healthy()]
        try:
            eventually(lambda: self.nodes == healthy, NEVER_S, "the list is right")
        except NeverHeld:
            return math.inf
        return time.monotonic() - began

    def await_right(self) -> None:
        """Wait for the state in which a measurement begins, and then for a random moment between two checks."""
        if math.isinf(self.time_until_right()):
            raise RuntimeError(f"the list is still {self.nodes} after {NEVER_S:g} s")
        let_pass(CHECK_INTERVAL_S * (1 + random.random()))

    def finish_outage(self) -> list[float]:
        """Return the outage after an operation, once the list is right; infinity if it stays empty."""
        let_pass(AFTERMATH_S)
        self.time_until_right()
        return [self.outage_s if self.nodes else math.inf]


def _restart_web_agents(world: World, client: Client) -> list[float]:
    at_once(lambda web: web.restart_agent(), world.webs)
    return client.finish_outage()


def _restart_balancer_without_seeds(world: World, client: Client) -> list[float]:
    with world.without_ports(world.balancer, world.gossip_port, CONSUL_RPC_PORT):
        world.balancer.restart_agent()
        let_pass(CUT_OFF_S)
    return client.finish_outage()


def _lose_gossip_port(world: World, client: Client) -> list[float]:
    with world.without_ports(world.balancer):
        let_pass(CUT_OFF_S)
    return client.finish_outage()


def _restart_only_instance(world: World, client: Client) -> list[float]:
    for web in world.webs[1:]:
        web.kill_server()
    client.await_right()
    world.webs[0].restart_agent()
    return client.finish_outage()


def _fail_database(world: World, client: Client) -> list[float]:
    for _ in range(3):
        client.await_right()
        world.database.unlink()
        let_pass(DATABASE_DOWN_S + CHECK_INTERVAL_S * random.random())
        world.database.touch()
    return client.finish_outage()


def _kill_services(world: World, client: Client) -> list[float]:
    times = []
    for web in world.webs:
        web.kill_server()
        times.append(client.time_until_right())
        web.start_server()
        client.await_right()
    return times


def _kill_one_service(world: World, client: Client) -> list[float]:
    world.webs[0].kill_server()
    return [client.time_until_right()]


def _lose_two_hosts(world: World, client: Client) -> list[float]:
    at_once(Host.lose, world.webs[1:])
    return [client.time_until_right()]


Scenario = Callable[[World, Client], list[float]]

ROWS: Final[dict[str, tuple[Scenario, float]]] = {
    "the agents of all web hosts restart at once: outage, s": (_restart_web_agents, 0),
    "the balancer's agent restarts, and reaches no seed for 40 s: outage, s": (_restart_balancer_without_seeds, 0),
    "the balancer's host loses its gossip port for 40 s: outage, s": (_lose_gossip_port, 0),
    "the agent of the only instance restarts: outage, s": (_restart_only_instance, 0),
    "a shared database fails three times: sum of the outages, s": (_fail_database, 3),
    "a killed service is out after, s": (_kill_services, 2.5),
    "two of three hosts are lost: until they are out of the list, s": (_lose_two_hosts, NEVER_S),
}
"""The scenario and the limit of each row."""

ROUNDS: Final[dict[Scenario, int]] = {_fail_database: 3}
"""Rounds of the scenarios whose only figure depends on the chance of when the checks run. The others have one."""

SHORT_ROWS: Final[dict[str, tuple[Scenario, float]]] = {"a killed service is out after, s": (_kill_one_service, 2.5)}


def _run(open_world: Callable[[], contextlib.AbstractContextManager[World]], scenario: Scenario) -> list[float]:
    with open_world() as world:
        for host in world.hosts:
            host.start_agent()
            # The checks of real hosts are not in step.
            let_pass(CHECK_INTERVAL_S * random.random())
        client = Client(world)
        with client.polling():
            eventually(lambda: client.nodes, DEADLINE_S, "the list has an instance")
            client.await_right()
            client.outage_s = 0.0
            return scenario(world, client)


def measure(bench: Bench) -> None:
    """Run each scenario with each program."""
    bench.require(*PROGRAMS)
    bench.require_root()
    worlds: dict[str, tuple[type[World], Path]] = {OURS: (World, ROOT)}
    if bench.against is not None:
        worlds[OTHER] = World, bench.against
    if program := conda_program("consul"):
        ConsulHost.program = program
        worlds[CONSUL] = ConsulWorld, ROOT
    table = bench.table(*worlds)
    with contextlib.ExitStack() as stack:
        threads = ThreadPoolExecutor(SIDE_BY_SIDE)
        stack.callback(threads.shutdown, cancel_futures=True)
        runs = [
            (label, column, limit, threads.submit(_run, partial(kind.open, checkout), scenario))
            for label, (scenario, limit) in bench.choose(ROWS, short=SHORT_ROWS).items()
            for _ in range(ROUNDS.get(scenario, 1) * bench.repeat)
            for column, (kind, checkout) in worlds.items()
        ]
        for label, column, limit, run in runs:
            bench.log(f"{column}: {label}")
            table.add(label, column, *run.result(), at_most=limit)
