"""How soon DNS drops a dead service, and what health checks cost."""

from __future__ import annotations

import json
import socket
import threading
import time
from contextlib import ExitStack, suppress
from typing import Final

import dns.message
import dns.query
import psutil

from scripts.bench.bench import OURS, SERF, Bench
from scripts.bench.table import Table
from serfmp.model.core_config import LAN
from serfmp.model.services.specs import CheckTiming
from serfmp.wire.messages import Ping, encode
from tests.harness import Agent, eventually
from tests.harness.addresses import Endpoint
from tests.harness.cluster import wait_alive
from tests.harness.resources import cpu_time

SERVICES: Final = 20
PORT: Final = 18080
"""Port of the services. Each agent has a loopback address of its own."""


def measure(bench: Bench) -> None:
    """Kill services and agents of a cluster, then load a lone agent with checks."""
    table = bench.table(OURS)
    _measure_failures(bench, table)
    _measure_cost(bench, table)
    _measure_acks(bench, table)


def _start(bench: Bench, node: str, bind: Endpoint, checks: dict[str, dict[str, object]], *flags: str) -> Agent:
    services = [{"name": name, "port": PORT, "check": check} for name, check in checks.items()]
    file = bench.directory / f"{node}.json"
    file.write_text(json.dumps({"services": services}))
    return bench.start(OURS, node, bind=bind, extra=[f"-config-file={file}", *flags])


def _measure_failures(bench: Bench, table: Table) -> None:
    ours, serfs, every, rounds = bench.choose((7, 3, CheckTiming().every, 3), short=(2, 1, 0.1, 1))
    with ExitStack() as stack:
        agents = [bench.start(SERF, f"serf-{number}", tags={"svc.web": str(PORT)}) for number in range(serfs)]
        listeners, servers = {}, {}
        for number in range(ours):
            options = bench.launch.options(f"node-{number}")
            listeners[options.node] = stack.enter_context(socket.create_server((options.bind.host, PORT), backlog=1024))
            servers[options.node] = options.rpc
            check: dict[str, object] = {"tcp": True, "every": every}
            agents.append(_start(bench, options.node, options.bind, {"web": check}, f"-dns-addr={options.rpc}"))
        for agent in agents[1:]:
            agent.join(agents[0])
        wait_alive(agents)
        passing = {agent.bind.host for agent in agents}

        def seconds_until_dns_agrees(since: float) -> float:
            for server in servers.values():
                eventually(lambda at=server: resolve(at) == passing, 60, f"{server} has {passing}", interval_s=0.01)  # type: ignore[misc]
            return time.monotonic() - since

        seconds_until_dns_agrees(0.0)
        for agent in agents[serfs : serfs + rounds]:
            bench.log(f"the service of {agent.node} is killed")
            close_after_next_check(listeners[agent.node])
            passing.remove(agent.bind.host)
            seconds = seconds_until_dns_agrees(time.monotonic())
            name = f"a killed service is out of all DNS answers (check every {every:g} s), s"
            table.add(name, OURS, seconds, at_most=every + 0.5)
            # It went down just after a check, so this is nearly the worst moment to return.
            stack.enter_context(socket.create_server((agent.bind.host, PORT), backlog=1024))
            passing.add(agent.bind.host)
            seconds = seconds_until_dns_agrees(time.monotonic())
            table.add("it is back in all answers after its start, s", OURS, seconds, at_most=every + 0.5)
        for agent in bench.choose([*agents[-rounds:], agents[0]], short=agents[-1:]):
            bench.log(f"{agent.node} is killed")
            servers.pop(agent.node, None)
            passing.remove(agent.bind.host)
            killed_at = time.monotonic()
            agent.kill()
            name = f"the service of a killed {SERF if agent.kind == 'serf' else OURS} agent is out, s"
            table.add(name, OURS, seconds_until_dns_agrees(killed_at), at_most=3.0)
        for agent in agents:
            agent.close()


def close_after_next_check(listener: socket.socket) -> None:
    """Close a listener at the moment from which its failure takes longest to notice."""
    listener.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            listener.accept()[0].close()
    listener.settimeout(60)
    with listener.accept()[0] as connection:
        connection.settimeout(60)
        connection.recv(1)
    listener.close()


def resolve(server: Endpoint) -> set[str]:
    """Return the addresses of the `web` service."""
    question = dns.message.make_query("web.service.serf.", "A")
    response = dns.query.udp(question, server.host, timeout=10, port=server.port)
    return {record.to_text() for records in response.answer for record in records}


def _measure_cost(bench: Bench, table: Table) -> None:
    """Measure agents with each kind of check, and one without services, at the same time."""
    seconds = bench.choose(30.0, short=1.0)
    kinds: dict[str, dict[str, object]] = {"TCP": {"tcp": True}, "HTTP": {"http": "/"}, "command": {"run": ["true"]}}
    with ExitStack() as stack:
        agents = {"idle": bench.start(OURS, "idle")}
        for kind, check in kinds.items():
            bind = bench.launch.options(kind).bind
            listener = stack.enter_context(socket.create_server((bind.host, PORT)))
            stack.callback(listener.shutdown, socket.SHUT_RDWR)
            threading.Thread(target=_serve, args=(listener,), daemon=True).start()
            agents[kind] = _start(bench, kind, bind, {f"s{n}": check | {"every": 1} for n in range(SERVICES)})
        for kind in kinds:
            eventually(lambda agent=agents[kind]: _count_passing(agent) == SERVICES, 60, "all services pass")  # type: ignore[misc]
        bench.log(f"{SERVICES} checks a second run for {seconds:g} s")
        before = {kind: cpu_time(agent.pid) for kind, agent in agents.items()}
        commands_before = _cpu_time_of_commands(agents["command"])
        time.sleep(seconds)
        used = {kind: cpu_time(agent.pid) - before[kind] for kind, agent in agents.items()}
        commands = _cpu_time_of_commands(agents["command"]) - commands_before
        shares = {kind: 100 * (used[kind] - used["idle"]) / seconds for kind in kinds}
        for kind, share in shares.items():
            if _count_passing(agents[kind]) != SERVICES:
                raise RuntimeError(f"services with a {kind} check have failed:\n{agents[kind].log()}")
            table.add(f"{SERVICES} {kind} checks a second, % of a core in the agent", OURS, share, at_most=2.0)
        total = shares["command"] + 100 * commands / seconds
        table.add("the same with the processes of the command `true`", OURS, total, at_most=4.2)
        for agent in agents.values():
            agent.close()


def _serve(listener: socket.socket) -> None:
    while True:
        try:
            connection, _ = listener.accept()
        except OSError:
            return
        with connection, suppress(OSError):
            if connection.recv(4096):
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 3\r\n\r\nok\n")


def _count_passing(agent: Agent) -> int:
    return list(agent.members()[agent.node].tags.values()).count(str(PORT))


def _cpu_time_of_commands(agent: Agent) -> float:
    """Return the CPU time of the commands that have ended."""
    workers = [pid for role, pids in agent.pids_by_role().items() if role.startswith("worker") for pid in pids]
    ended = [psutil.Process(pid).cpu_times() for pid in workers]
    return sum(times.children_user + times.children_system for times in ended)


def _measure_acks(bench: Bench, table: Table) -> None:
    """Ping an agent whose checks time out each second: HTTP requests, and commands that ignore SIGTERM."""
    hung: list[dict[str, object]] = [{"http": "/"}, {"run": "trap '' TERM; exec sleep 600"}]
    timing = {"every": 1, "timeout": bench.choose(1.0, short=0.2)}
    bind = bench.launch.options("hung").bind
    with socket.create_server((bind.host, PORT), backlog=1024), socket.socket(type=socket.SOCK_DGRAM) as udp:
        agent = _start(bench, "hung", bind, {f"s{n}": hung[n % 2] | timing for n in range(SERVICES)})
        eventually(lambda: agent.log().count("is failing: timed out") == SERVICES, 60, "all checks hang")
        bench.log(f"{SERVICES} checks hang")
        udp.settimeout(60)
        udp.connect((bind.host, bind.port))
        delays = []
        for number in range(bench.choose(2000, short=50)):
            sent_at = time.monotonic()
            udp.send(encode(Ping(number, agent.node)))
            udp.recv(2048)
            delays.append(time.monotonic() - sent_at)
            time.sleep(0.01)
    limit = LAN.probe_timeout * 1000
    table.add(f"slowest ack with {SERVICES} hung checks, ms", OURS, max(delays) * 1000, at_most=limit)
