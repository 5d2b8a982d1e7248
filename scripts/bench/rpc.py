"""Requests a second over RPC, from one client and from fifty.

Each client has one request in flight. Clients share the processors with the agent, so they do not decode answers: those
of constant length are counted in bytes, and msgpack skips the others.
"""

from __future__ import annotations

import contextlib
import selectors
import socket
import time
from typing import Final

import msgpack

from scripts.bench.bench import SERF, Bench
from tests.harness import Agent
from tests.harness.invented_members import fill

HANDSHAKE: Final = msgpack.packb({"Command": "handshake", "Seq": 1}) + msgpack.packb({"Version": 1})
SUCCESS: Final = msgpack.packb({"Error": "", "Seq": 1})
EVENT: Final = msgpack.packb({"Name": "deploy", "Payload": b"v1", "Coalesce": False})
DEADLINE_S: Final = 60.0

_buffer = memoryview(bytearray(1 << 20))


def measure(bench: Bench) -> None:
    """Call a lone agent of each kind, in turns, while its list of members grows."""
    table, seconds = bench.table(), bench.choose(0.4, short=0.05)
    agents = {kind: bench.start(kind, "node") for kind in bench.kinds}

    def add_rows(label: str, command: str, factor: float | None = None) -> None:
        for kind in bench.turns(bench.choose(3, short=1)):
            for count, clients in ((1, "1 client"), (50, "50 clients")):
                rate = _call_repeatedly(agents[kind], command, count, seconds)
                table.add(f"{label} a second, {clients}", kind, rate, at_least=factor, times=SERF)

    add_rows("`stats`", "stats")
    for size in bench.choose((3, 1000, 10_000), short=(100,)):
        for agent in agents.values():
            fill(agent, size)
        add_rows(f"`members` of {size:,}", "members", 3 if size >= 1000 else None)
    bench.close(agents.values())
    agents = {kind: bench.start(kind, "node") for kind in bench.kinds}
    add_rows("`event`", "event")


class _Caller:
    """A connection. `length` is that of each answer in bytes, or 0 if it is unknown or varies."""

    def __init__(self, agent: Agent) -> None:
        self.socket = socket.create_connection((agent.options.rpc.host, agent.options.rpc.port), DEADLINE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.length = self.received = self._values = 0
        self._unpacker = msgpack.Unpacker(max_buffer_size=1 << 28)

    def send(self, request: bytes, values: int) -> None:
        """Send a request whose answer has so many values."""
        self.socket.sendall(request)
        self.received, self._values = 0, values

    def read(self) -> bool:
        """Read once. Return whether the answer is complete."""
        data = _buffer[: self.socket.recv_into(_buffer)]
        if not data or not (self.received or SUCCESS.startswith(data[: len(SUCCESS)])):
            raise ConnectionError(f"the agent answered with {bytes(data[:60])!r}")
        self.received += len(data)
        if self.length:
            if self.received > self.length:
                raise ConnectionError("an answer was longer than the first one")
            return self.received == self.length
        self._unpacker.feed(data)
        with contextlib.suppress(msgpack.OutOfData):
            while self._values:
                self._unpacker.skip()
                self._values -= 1
        return not self._values

    def call(self, request: bytes, values: int) -> int:
        """Send a request and wait for its answer. Return the length of the answer."""
        self.send(request, values)
        while not self.read():
            pass
        return self.received


def _call_repeatedly(agent: Agent, command: str, count: int, seconds: float) -> float:
    """Return the answers per second. The time ends with the last answer, so that no work of the agent is left out."""
    request = msgpack.packb({"Command": command, "Seq": 1}) + (EVENT if command == "event" else b"")
    values, answers = 1 if command == "event" else 2, 0
    with selectors.DefaultSelector() as selector, contextlib.ExitStack() as stack:
        callers = [_Caller(agent) for _ in range(count)]
        for caller in callers:
            selector.register(stack.enter_context(caller.socket), selectors.EVENT_READ, caller)
            caller.call(HANDSHAKE, 1)
        length = callers[0].call(request, values)
        began = time.perf_counter()
        for caller in callers:
            caller.length = 0 if command == "stats" else length
            caller.send(request, values)
        while count:
            if not (ready := selector.select(DEADLINE_S)):
                raise TimeoutError(f"{agent!r} did not answer {command}")
            for key, _ in ready:
                if key.data.read():
                    answers += 1
                    if time.perf_counter() - began < seconds:
                        key.data.send(request, values)
                    else:
                        count -= 1
        return answers / (time.perf_counter() - began)
