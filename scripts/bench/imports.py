"""Key-value writes in a row and an import, beside Consul, each on a single agent that stores its data on disk."""

from __future__ import annotations

import base64
import http.client
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

import psutil

from scripts.bench.bench import Bench
from scripts.bench.full_agent import CONSUL, HTTP, consul_server, is_serving
from serfmp.client import Client
from tests.harness import eventually
from tests.harness.discovery import conda_program, own_network
from tests.harness.processes import tree

WRITES = 100


def measure(bench: Bench) -> None:
    """Write some keys to a new store in each round, and then import the same file."""
    bench.require("ip")
    bench.require_root()
    consul = None if bench.is_short else conda_program("consul")
    table = bench.table(*bench.kinds[: 1 if bench.against is None else 2], *([CONSUL] if consul else []))
    keys, file = bench.choose(1000, short=20), bench.directory / "export.json"
    file.write_text(json.dumps([{"key": f"app/key-{n}", "flags": 0, "value": random_text(300)} for n in range(keys)]))
    with own_network():
        for number, kind in enumerate(bench.turns(bench.choose(3, short=1), table.columns)):
            home = bench.directory / str(number)
            home.mkdir()
            if consul and kind == CONSUL:
                with consul_server(consul, home, random_text(32)) as pid:
                    eventually(is_serving, 60, "Consul has a leader", ignoring=(OSError,), interval_s=0.2)
                    with closing(http.client.HTTPConnection(HTTP.host, HTTP.port)) as connection:
                        in_a_row = _time_writes(partial(put_consul, connection))
                    seconds, written = _run([consul, "kv", "import", f"@{file}"], {}, pid)
            else:
                in_a_row, seconds, written = _import(bench, kind, home, file)
            label = f"{WRITES} writes of 300 bytes, one after another, s"
            table.add(label, kind, in_a_row, at_most=1.0 if consul else None, times=CONSUL if consul else "")
            label = f"import of {keys:,} keys of 300 bytes, s"
            table.add(label, kind, seconds, at_most=0.5 if consul else None, times=CONSUL if consul else "")
            table.add("… written to disk, MB", kind, written / 1e6)


def random_text(size: int) -> str:
    """Return `size` random bytes in base64."""
    return base64.b64encode(os.urandom(size)).decode()


def _time_writes(write: Callable[[str, bytes], object]) -> float:
    write("first", b"")  # it may wait for the start
    begun = time.monotonic()
    for number in range(WRITES):
        write(f"row/key-{number}", os.urandom(300))
    return time.monotonic() - begun


def put_consul(connection: http.client.HTTPConnection, key: str, value: bytes) -> None:
    """Write a key in Consul."""
    connection.request("PUT", f"/v1/kv/{key}", value)
    if (answer := connection.getresponse().read().strip()) != b"true":
        raise RuntimeError(f"Consul answers a write with {answer!r}")


def _import(bench: Bench, kind: str, home: Path, file: Path) -> tuple[float, float, int]:
    with bench.start(kind, "node", extra=["-orchestration", "-standalone", f"-state-dir={home}/state"]) as agent:
        with Client(str(agent.options.rpc)) as client:
            in_a_row = _time_writes(client.set_value)
        words = ["value", "import", str(file), f"-rpc-addr={agent.options.rpc}"]
        return in_a_row, *_run([sys.executable, "-P", "-m", "serfmp", *words], bench.environment(kind), agent.pid)


def _run(command: Sequence[str], variables: Mapping[str, str], pid: int) -> tuple[float, int]:
    """Return the seconds that a command takes, and the bytes that the agent `pid` writes to disk meanwhile."""

    def count_written() -> int:
        return sum(process.io_counters().write_bytes for process in tree(psutil.Process(pid)))

    before, begun = count_written(), time.monotonic()
    subprocess.run(command, env={**os.environ, **variables}, check=True, stdout=subprocess.DEVNULL, timeout=300)
    return time.monotonic() - begun, count_written() - before
