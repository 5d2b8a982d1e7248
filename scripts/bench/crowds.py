"""What many waiting readers, many answers and many instances cost the others.

The query responses come from a simulated agent.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import resource
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgpack

from scripts.bench.bench import OURS, Bench
from serfmp.system.descriptors import allow_descriptors
from tests.harness import Agent, Endpoint
from tests.harness.discovery import DEADLINE_S, http_get, own_network
from tests.harness.invented_members import address, name
from tests.harness.resources import cpu_time

HTTP: Final = Endpoint("127.0.0.1", 8500)


def measure(bench: Bench) -> None:
    """Measure the checkout, and another one if it is given."""
    bench.require("ip")
    bench.require_root()
    table = bench.table(*bench.kinds[: 1 if bench.against is None else 2])
    offered, few, many = bench.choose((1200, 10, 240), short=(20, 2, 4))
    small, large = bench.choose((1000, 5000), short=(10, 50))
    with own_network():
        for kind in bench.turns(bench.choose(3, short=1), table.columns):
            with _start(bench, kind):
                waiting, refused = _crowd(offered)
            table.add(f"of {offered:,} blocking queries, these wait", kind, waiting, at_least=1000)
            table.add("… and of 20 heartbeats meanwhile, these are refused", kind, refused, at_most=0)
            with _start(bench, kind) as agent:
                first, second = (_time_write(agent, count, bench.choose(40, short=2)) for count in (few, many))
            table.add(f"CPU time of a registration among {few} instances, ms", kind, first)
            table.add(f"… among {many}, as a multiple of that", kind, second / first, at_most=2)
            first, second = (_time_query(bench, kind, count) for count in (small, large))
            table.add(f"CPU time of `query` with {small:,} responses, ms", kind, first)
            table.add(f"… with {large:,}, as a multiple of that", kind, second / first, at_most=4)


def _start(bench: Bench, kind: str = OURS) -> Agent:
    state = bench.directory / f"state-{time.monotonic_ns()}"
    return bench.start(kind, "node", extra=["-registration", f"-state-dir={state}", f"-http-addr={HTTP}"])


def _put(path: str, body: object = None) -> int:
    """Return the status of a write; 0 if the connection fails."""
    with contextlib.closing(http.client.HTTPConnection(HTTP.host, HTTP.port, DEADLINE_S)) as connection:
        try:
            connection.request("PUT", f"/v1/agent/{path}", json.dumps(body) if body else None)
            return connection.getresponse().status
        except OSError:
            return 0


def _register(number: int, version: int = 0) -> None:
    service = f"service-{number}"
    tags = ["traefik.enable=true", f"traefik.http.routers.{service}.rule=Host(`{service}.example.com`)"]
    body = {"Name": service, "Port": 20000 + number, "Tags": tags, "Meta": {"version": str(version)}}
    if (status := _put("service/register", body | {"Check": {"TTL": "1h", "Status": "passing"}})) != 200:
        raise RuntimeError(f"a registration has failed with {status}")


def _crowd(offered: int) -> tuple[int, int]:
    """Return how many blocking queries wait, and how many heartbeats are refused beside them."""
    allow_descriptors(2 * offered)
    _register(0)
    _register(1)
    index = http_get(HTTP, "/v1/health/service/service-1").headers["X-Consul-Index"]
    with contextlib.ExitStack() as stack:
        readers = []
        for _ in range(offered):
            with contextlib.suppress(OSError):
                reader = stack.enter_context(socket.create_connection((HTTP.host, HTTP.port), DEADLINE_S))
                reader.sendall(f"GET /v1/health/service/service-1?index={index} HTTP/1.0\r\n\r\n".encode())
                readers.append(reader)
            time.sleep(0.001)
        refused = sum(_put("check/pass/service:service-0") != 200 for _ in range(20))
        return sum(map(_is_waiting, readers)), refused


def _is_waiting(reader: socket.socket) -> bool:
    reader.setblocking(False)
    try:
        reader.recv(1)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _time_write(agent: Agent, count: int, writes: int) -> float:
    """Return the milliseconds of CPU time that all processes of the agent spend on a changed registration."""
    for number in range(count):
        _register(number)
    time.sleep(writes / 20)
    before = cpu_time(agent.pid)
    for number in range(writes):
        _register(number % count, version=count + number)
        time.sleep(0.1)  # so that no writes share their work
    return 1000 * (cpu_time(agent.pid) - before) / writes


def _time_query(bench: Bench, kind: str, count: int) -> float:
    """Return the milliseconds of CPU time of the command, against a stand-in for an agent with so many members."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        server.settimeout(DEADLINE_S)
        pool.submit(_serve, server, count)
        command = [sys.executable, "-P", "-m", "serfmp", "query", f"-rpc-addr=127.0.0.1:{server.getsockname()[1]}", "x"]
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        subprocess.run(command, stdout=subprocess.DEVNULL, env=os.environ | bench.environment(kind), check=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def _serve(server: socket.socket, count: int) -> None:
    requests = msgpack.Unpacker()
    with server.accept()[0] as connection:
        while data := connection.recv(65536):
            requests.feed(data)
            for request in requests:
                if "Seq" in request:
                    connection.sendall(b"".join(map(msgpack.packb, _answer(request["Command"], request["Seq"], count))))


def _answer(command: str, sequence: int, count: int) -> Iterator[object]:
    header = {"Seq": sequence, "Error": ""}
    yield header
    if command == "members":
        yield {"Members": [{"Name": name(one), "Addr": address(one), "Status": "alive"} for one in range(count)]}
    if command == "query":
        for kind in ("ack", "response"):
            for number in range(count):
                yield from (header, {"Type": kind, "From": name(number), "Payload": b"1"})
