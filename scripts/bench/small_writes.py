"""What a write of one byte costs a single agent among few and many keys, beside a Consul server."""

from __future__ import annotations

import http.client
import json
import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from scripts.bench.bench import Bench
from scripts.bench.full_agent import CONSUL, HTTP, consul_server, is_serving
from scripts.bench.imports import put_consul, random_text
from serfmp.client import Client, calls
from tests.harness import eventually
from tests.harness.discovery import conda_program, own_network
from tests.harness.processes import tree
from tests.harness.resources import cpu_time

VALUE_SIZE: Final = 1000
BATCH: Final = 50
"""Number of keys that are added together. A transaction of Consul takes at most 64."""

Store = tuple[int, Callable[[str, bytes], object], Callable[[list[str]], None]]
"""The server's pid, a function that writes a key, and one that adds a batch of keys."""


def measure(bench: Bench) -> None:
    """Fill a new store in two steps, and after each one write the same key again and again."""
    bench.require("ip")
    bench.require_root()
    consul = None if bench.is_short else conda_program("consul")
    table = bench.table(*bench.kinds[: 1 if bench.against is None else 2], *([CONSUL] if consul else []))
    few, many, writes = 100, bench.choose(4000, short=200), bench.choose(40, short=5)
    with own_network():
        for number, kind in enumerate(bench.turns(bench.choose(3, short=1), table.columns)):
            (home := bench.directory / str(number)).mkdir()
            with _consul(consul, home) if consul and kind == CONSUL else _agent(bench, kind, home) as store:
                costs = [_measure_step(store, keys, writes) for keys in (range(few), range(few, many))]
            for label, (small, large) in zip(
                ("CPU time, ms", "written to disk, kB"), zip(*costs, strict=True), strict=True
            ):
                table.add(f"a write among {few} keys: {label}", kind, small)
                table.add(f"… among {many:,} keys: {label}", kind, large)
                if small:  # a disk in memory counts no bytes
                    table.add(f"… growth of {label.partition(',')[0]}", kind, large / small, at_most=1.5)


def _measure_step(store: Store, keys: range, writes: int) -> tuple[float, float]:
    """Add keys. Return the milliseconds of CPU time and the kilobytes that one small write then takes."""
    pid, write, add = store
    for first in keys[::BATCH]:
        add([f"app/key-{number}" for number in range(first, first + BATCH)])
    processes = tree(psutil.Process(pid))

    def read_costs() -> tuple[float, float]:
        return 1000 * cpu_time(pid), sum(process.io_counters().write_bytes for process in processes) / 1000

    write("flag", b"")  # the batches' aftermath ends meanwhile
    before = read_costs()
    for number in range(writes):
        write("flag", b"%d" % (number % 2))
    after = read_costs()
    return (after[0] - before[0]) / writes, (after[1] - before[1]) / writes


@contextmanager
def _agent(bench: Bench, kind: str, home: Path) -> Iterator[Store]:
    def add(keys: list[str]) -> None:
        client.pipeline(batch := [calls.set_value(key, os.urandom(VALUE_SIZE)) for key in keys])
        for request in batch:
            request.finish()

    extra = ["-orchestration", "-standalone", f"-state-dir={home}/state"]
    with bench.start(kind, "node", extra=extra) as agent, Client(str(agent.options.rpc)) as client:
        yield agent.pid, client.set_value, add


@contextmanager
def _consul(program: str, home: Path) -> Iterator[Store]:
    def add(keys: list[str]) -> None:
        steps = [{"KV": {"Verb": "set", "Key": key, "Value": random_text(VALUE_SIZE)}} for key in keys]
        connection.request("PUT", "/v1/txn", json.dumps(steps))
        if errors := json.load(connection.getresponse())["Errors"]:
            raise RuntimeError(f"Consul refuses a transaction: {errors}")

    with consul_server(program, home, random_text(32)) as pid:
        eventually(is_serving, 60, "Consul has a leader", ignoring=(OSError,), interval_s=0.2)
        with closing(http.client.HTTPConnection(HTTP.host, HTTP.port)) as connection:
            yield pid, partial(put_consul, connection), add
