"""The key-value store: how fast values spread, what survives, and what they cost while nothing changes.

25 agents with `orchestration` run on one host. A write is timed from the request until a client of every agent has it,
and a newcomer from its `join`. Then all agents are killed right after a write on each, and restarted. Idle packets are
counted in two clusters of five during the same 30 s.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

from scripts.bench.bench import OURS, Bench
from serfmp.client import Client
from tests.harness import Agent, Sniffer, can_sniff
from tests.harness.cluster import DEADLINE_S, wait_alive

STORE_SIZE = 1024 * 1024


def measure(bench: Bench) -> None:
    """Measure the key-value store."""
    table = bench.table(OURS)
    size = bench.choose(25, short=2)
    bench.log(f"starting {size} agents")
    agents = list(_start(bench, "node", size))
    wait_alive(agents)
    for label, length, limit in ("100 bytes", 100, 0.5), ("64 KiB", 64 * 1024, None):
        bench.log(f"values of {label}")
        for number in range(bench.choose(9, short=1)):
            time.sleep(bench.choose(1.5, short=0.0))  # until the gossip of the last write has ended
            seconds = _time_write(agents, agents[number % size], os.urandom(length))
            table.add(f"a value of {label} is on all of {size} agents, s", OURS, seconds, at_most=limit)

    bench.log("filling the map")
    keys = bench.choose(256, short=16)
    expected = {f"k{number}": os.urandom(STORE_SIZE // keys) for number in range(keys - 1)}
    expected["timed"] = os.urandom(STORE_SIZE // keys)
    _write_all(agents[:2], dict(reversed(expected.items())))
    for agent in agents:
        _wait_for(agent, expected)
    time.sleep(bench.choose(5.0, short=0.0))
    for newcomer in _start(bench, "newcomer", bench.choose(3, short=1), joins=False):
        begun = time.monotonic()
        newcomer.join(agents[0])
        label = f"a newcomer has 1 MiB in {keys} keys, from its join, s"
        table.add(label, OURS, _wait_for(newcomer, expected) - begun, at_most=2.0)
        newcomer.leave()

    bench.log("killing all agents")
    last = {f"k{number}": b"last write" for number in range(size)}
    _write_all(agents, last)
    with ThreadPoolExecutor(size) as pool:
        list(pool.map(Agent.kill, agents))
    bench.close(agents)
    agents = list(_start(bench, "node", size))
    for agent in agents:
        _wait_for(agent, expected | last)
    with Client(str(agents[-1].options.rpc)) as client:
        found = {entry.key: entry.value for entry in client.list_values()}
    lost = sum(found.get(key) != value for key, value in (expected | last).items())
    table.add("acknowledged values that are lost after kill -9 of all agents", OURS, lost, at_most=0)
    bench.close(agents)
    if can_sniff() and not bench.is_short:
        _count_idle_packets(bench)


def _start(bench: Bench, prefix: str, count: int, *, joins: bool = True) -> Iterator[Agent]:
    """Start agents with orchestration. A name that was used before gets its old state directory."""
    first: list[Agent] = []
    for number in range(count):
        name = f"{prefix}-{number}"
        extra = ["-orchestration", f"-state-dir={bench.directory / 'state' / name}"]
        agent = bench.start(OURS, name, join=first if joins else [], extra=extra)
        first = first or [agent]
        yield agent


def _wait_for(agent: Agent, expected: Mapping[str, bytes], prefix: str = "") -> float:
    """Wait until an agent has these values. Return the monotonic time."""
    missing = set(expected)
    with Client(str(agent.options.rpc)) as client:
        watch = client.watch_values(prefix)
        while missing:
            entry = watch.next_value(DEADLINE_S)
            if entry is None:
                raise RuntimeError(f"{agent.node} lacks {len(missing)} values after {DEADLINE_S} s")
            if entry.value == expected.get(entry.key):
                missing.discard(entry.key)
    return time.monotonic()


def _time_write(agents: Sequence[Agent], writer: Agent, value: bytes) -> float:
    """Return the seconds from the request for a write until clients of all agents have it."""
    with ExitStack() as stack:
        watches = [stack.enter_context(Client(str(agent.options.rpc))).watch_values("timed") for agent in agents]
        client = stack.enter_context(Client(str(writer.options.rpc)))
        begun = time.monotonic()
        client.set_value("timed", value)
        for watch in watches:
            while (entry := watch.next_value(DEADLINE_S)) is None or entry.value != value:
                if entry is None:
                    raise RuntimeError(f"a value has not arrived after {DEADLINE_S} s")
        return time.monotonic() - begun


def _write_all(agents: Sequence[Agent], values: Mapping[str, bytes]) -> None:
    """Write values, divided among the agents. The first one is on all agents before the others are written."""
    first, *others = values.items()

    def write(number: int) -> None:
        with Client(str(agents[number].options.rpc)) as client:
            for key, value in others[number :: len(agents)]:
                client.set_value(key, value)

    with Client(str(agents[0].options.rpc)) as client:
        client.set_value(*first, wait_s=DEADLINE_S)
    with ThreadPoolExecutor(len(agents)) as pool:
        list(pool.map(write, range(len(agents))))


def _count_idle_packets(bench: Bench) -> None:
    """Count the UDP packets of two idle clusters in the same seconds."""
    size, seconds = 5, 30.0
    bench.log("idle clusters")
    clusters = {"with orchestration": list(_start(bench, "idle", size)), "without": bench.cluster(OURS, size)}
    wait_alive(clusters["with orchestration"])
    _write_all(clusters["with orchestration"], {"a": b"1"})
    time.sleep(5.0)
    columns = {agent.bind: column for column, agents in clusters.items() for agent in agents}
    with closing(Sniffer({bind.port for bind in columns}, hosts={bind.host for bind in columns})) as sniffer:
        time.sleep(seconds)
    counts = Counter(columns.get(packet.source) for packet in sniffer.packets)
    table = bench.table(*clusters)
    for column in clusters:
        rate = counts[column] / size / seconds
        table.add("UDP packets of an idle agent, a second", column, rate, at_most=1.1, times="without")
