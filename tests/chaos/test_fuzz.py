"""Mutated messages on all ports of a running agent: gossip over UDP and TCP, RPC with and without TLS, metrics.

The agent must answer a ping and an RPC call after each round, restart no process, and keep memory and log small.

The seeds are fixed. To make other changes in the long form:

    FUZZ_SEED=… ./scripts/test -m soak tests/chaos/test_fuzz.py

After a failure, `last-round.txt` in the directory of the test holds the last round.

The input can make the agent send packets to any address, so `allowed_networks` confines it to the address of the test.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import socket
import ssl
import time
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import psutil
import pytest

from serfmp.client import Client, ClientError
from serfmp.wire.crypto import Keyring
from serfmp.wire.errors import WireError
from serfmp.wire.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Ping,
    PushPullNode,
    Suspect,
    decode_packet_message,
    encode,
)
from serfmp.wire.packet import Opened, PacketFormat, open_packet, seal_packet
from serfmp.wire.push_pull import encode_push_pull
from serfmp.wire.stream import seal_stream
from tests.harness import Agent, LoopbackAllocator, eventually
from tests.harness.certificates import Authority
from tests.wire.vectors import load, packet_format

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tests.harness import Launcher

pytestmark = [pytest.mark.integration, pytest.mark.interop]

KEY = bytes(range(32))
NODE = "target"
VERSIONS = bytes((1, 5, 2, 2, 5, 5))

PACKETS = 48
"""UDP packets of a round."""

CONNECTIONS = 3
"""TCP connections of a round to each port."""

OPEN_CONNECTIONS = 32
"""Connections that stay open, so that the agent also handles silent clients."""

GROWTH = 48 * 1024 * 1024
"""Bytes by which the memory of a process may grow, beside `MEMBER_BYTES` for each member that the input invents."""

MEMBER_BYTES = 8 * 1024

LOG_BYTES = 256
"""Maximum bytes of log for each connection and each second."""

NOT_SENT = (b"leave", b"join", b"use-key", b"remove-key")
"""Valid commands that end the agent, use the network, or, over RPC and gossip, change the keys."""

VALUES = tuple(map(bytes.fromhex, ("", "00", "ffffffff", "ddffffffff", "dfffffffff", "c67fffffff", "cf" + 16 * "f")))
"""Bytes that replace others: lengths and numbers at the end of their range."""


class Input(NamedTuple):
    """What is sent to one port."""

    port: str
    data: bytes


def gossip_messages(address: bytes, port: int) -> list[bytes]:
    """Return valid messages of UDP packets."""
    own: list[Ack | Alive | Dead | IndirectPing | Ping | Suspect] = [
        Ping(1, NODE, address, port, "member"),
        IndirectPing(2, address, port, "member", True, address, port, "member"),
        Ack(3),
        *(Alive(1, f"member-{number}", address, port, b"\xff\x80", VERSIONS) for number in range(4)),
        Suspect(1, NODE, "member"),
        Dead(1, NODE, "member"),
    ]
    found = [encode(message) for message in own]
    for vector in load("messages"):
        if vector["transport"] == "udp":
            with contextlib.suppress(WireError):
                opened = open_packet(bytes.fromhex(vector["hex"]), packet_format(vector), 1 << 20)
                found += opened.parts if isinstance(opened, Opened) else []
    return [message for message in found if not any(command in message for command in NOT_SENT)]


def rpc_requests() -> list[bytes]:
    """Return everything that the clients of the recorded connections sent."""
    vectors = json.loads((Path(__file__).parents[1] / "data" / "rpc-vectors.json").read_text())["vectors"]
    sent = [b"".join(bytes.fromhex(step.get("send_hex", "")) for step in vector.get("steps", ())) for vector in vectors]
    return [data for data in sent if data and not any(command in data for command in NOT_SENT)]


def client_hello() -> bytes:
    """Return the first bytes of a TLS client."""
    sent = ssl.MemoryBIO()
    client = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), sent, server_hostname="localhost")
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return sent.read()


def mutate(rng: random.Random, data: bytes, others: Sequence[bytes]) -> bytes:
    """Return a message with up to eight random changes. One in eight stays valid."""
    changed = bytearray(data)
    for _ in range(rng.choice((0, 1, 1, 1, 2, 2, 4, 8))):
        start = rng.randrange(len(changed) + 1)
        end = min(len(changed), start + rng.choice((1, 1, 2, 4, 8, 64)))
        match rng.randrange(6):
            case 0:
                changed[start:end] = rng.randbytes(end - start)
            case 1:
                changed[start:end] = rng.choice(VALUES)
            case 2:
                changed[start:start] = changed[start:end] * rng.choice((1, 2, 50))
            case 3:
                other = rng.choice(others)
                changed[start:] = other[rng.randrange(len(other) + 1) :]
            case 4 if changed:
                changed[start - 1] ^= 1 << rng.randrange(8)
            case _:
                del changed[start:end]
    return bytes(changed[:60_000])


class Fuzzer:
    """Sends rounds of mutated input to one agent."""

    def __init__(
        self,
        agent: Agent,
        format_: PacketFormat,
        ports: dict[str, tuple[str, int]],
        tls: ssl.SSLContext | None,
        seed: int,
    ) -> None:
        """`tls`: for requests on the port `rpc`."""
        self._rng = random.Random(seed)
        self._tls = tls
        self._format = format_
        self._ports = ports
        self._udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._udp.bind((agent.bind.host, 0))
        self._udp.settimeout(0.5)
        self._connections: deque[socket.socket] = deque()
        address, port = socket.inet_aton(agent.bind.host), self._udp.getsockname()[1]
        self._messages = gossip_messages(address, port)
        nodes = [PushPullNode(Alive(1, f"member-{n}", address, port, b"\xff\x80", VERSIONS), n) for n in range(4)]
        streams = [encode_push_pull(True, nodes, b""), encode_push_pull(False, nodes, b""), self._messages[0]]
        http = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n"
        self._corpora = {"gossip": streams, "rpc": rpc_requests(), "metrics": [http], "tls": [client_hello()]}
        self._pings = 0
        self.connected = 0
        """Number of TCP connections so far."""

    def make_round(self) -> list[Input]:
        """Return the next input."""
        rng = self._rng
        found = []
        for _ in range(PACKETS):
            parts = [mutate(rng, rng.choice(self._messages), self._messages) for _ in range(rng.choice((1, 1, 2, 5)))]
            (sealed, *_) = seal_packet([part for part in parts if part] or [b"\0"], rng.random() < 0.5, self._format)
            found.append(Input("udp", mutate(rng, sealed, self._messages) if rng.random() < 0.3 else sealed))
        for port in self._ports:
            for _ in range(CONNECTIONS):
                corpus = self._corpora[port]
                data = mutate(rng, rng.choice(corpus), corpus)
                if port == "gossip" and rng.random() < 0.7:
                    data = seal_stream(data or b"\0", self._format, outbound=True)
                found.append(Input(port, data))
        return found

    def send(self, inputs: list[Input]) -> None:
        """Send a round."""
        for port, data in inputs:
            if port == "udp":
                self._udp.sendto(data[:60_000], self._ports["gossip"])
                continue
            connection = socket.create_connection(self._ports[port], 10)
            if port == "rpc" and self._tls is not None:
                connection = self._tls.wrap_socket(connection, server_hostname=self._ports[port][0])
            self._connections.append(connection)
            self.connected += 1
            with contextlib.suppress(OSError):  # the agent may have closed it already
                connection.sendall(data)
                if self.connected % 2:
                    connection.shutdown(socket.SHUT_WR)
            if len(self._connections) > OPEN_CONNECTIONS:
                self._connections.popleft().close()

    def is_acknowledged(self) -> bool:
        """Ping the agent, and return whether it answers within half a second."""
        self._pings += 1
        number = 0xF0000000 + self._pings
        (ping,) = seal_packet([encode(Ping(number, NODE))], False, self._format)
        self._udp.sendto(ping, self._ports["gossip"])
        until = time.monotonic() + 0.5
        while time.monotonic() < until:
            try:
                opened = open_packet(self._udp.recv(65536), self._format, 1 << 20)
            except (TimeoutError, WireError):
                continue
            for part in opened.parts if isinstance(opened, Opened) else ():
                with contextlib.suppress(WireError):
                    message = decode_packet_message(part)
                    if isinstance(message, Ack) and message.sequence == number:
                        return True
        return False

    def close(self) -> None:
        """Close all sockets."""
        for sock in (self._udp, *self._connections):
            sock.close()


def memory_of(agent: Agent) -> dict[int, int]:
    """Return the memory of each process of the agent in bytes."""
    root = psutil.Process(agent.pid)
    return {process.pid: process.memory_info().rss for process in (root, *root.children())}


def attack(
    agent: Agent, fuzzer: Fuzzer, connect: Callable[[], Client], last_round: Path, rounds: int, seconds: float
) -> None:
    """Send rounds until their number or the time is reached, and check the agent."""
    before, started = memory_of(agent), time.monotonic()
    after, members, done = before, 0, 0
    while done < rounds and time.monotonic() < started + seconds:
        inputs = fuzzer.make_round()
        last_round.write_text("".join(f"{port} {data.hex()}\n" for port, data in inputs))
        fuzzer.send(inputs)
        eventually(fuzzer.is_acknowledged, 60, f"the agent answers a ping after round {done}")
        with connect() as client:
            members = len(client.members())
        after = memory_of(agent)
        assert after.keys() == before.keys(), f"a process has been restarted in round {done}:\n{agent.log()[-4000:]}"
        done += 1
    growth = {pid: after[pid] - before[pid] for pid in before}
    logged = len(agent.log())
    print(f"{done} rounds, {members} members, growth {growth}, log of {logged} bytes")  # noqa: T201  for -s and failures
    assert max(growth.values()) < GROWTH + members * MEMBER_BYTES
    assert logged < LOG_BYTES * (fuzzer.connected + time.monotonic() - started + 30)


@pytest.fixture(autouse=True)
def _needs_capture() -> None:
    """Do nothing: these tests capture no packets."""


def fuzz(
    launch: Launcher,
    loopback: LoopbackAllocator,
    directory: Path,
    encrypted: bool,
    seed: int,
    rounds: int,
    seconds: float,
) -> None:
    """Start an agent and attack it."""
    print(f"FUZZ_SEED={seed}")  # noqa: T201
    address = loopback.address()
    metrics = loopback.endpoint(address)
    extra = [f"-allowed-network={address}", f"-metrics-addr={metrics}"]
    tls: ssl.SSLContext | None = None
    if encrypted:
        authority = Authority(directory / "certificates")
        cert, key = authority.issue("agent", address)
        keyring = directory / "keyring.json"
        keyring.write_text('["AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="]')
        extra += [f"-rpc-tls-cert={cert}", f"-rpc-tls-key={key}", f"-keyring-file={keyring}"]
        tls = ssl.create_default_context(cafile=authority.ca)
    bind, rpc = loopback.endpoint(address), loopback.endpoint(address)
    agent = launch.serfmp(NODE, bind=bind, rpc=rpc, extra=extra, log_level="INFO", wait=False)

    def connect() -> Client:
        return Client(str(rpc), tls=tls)

    def answers() -> bool:
        with connect() as client:
            return bool(client.members())

    eventually(answers, 60, "the agent answers", ignoring=(ClientError,))
    ports = {"gossip": (bind.host, bind.port), "metrics": (metrics.host, metrics.port), "rpc": (rpc.host, rpc.port)}
    if encrypted:
        ports["tls"] = ports["rpc"]
    fuzzer = Fuzzer(agent, PacketFormat(Keyring((KEY,)) if encrypted else None), ports, tls, seed)
    try:
        attack(agent, fuzzer, connect, directory / "last-round.txt", rounds, seconds)
    finally:
        fuzzer.close()


@pytest.mark.long
@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "encrypted"])
def test_mutated_input_does_not_harm_an_agent(
    launch: Launcher, loopback: LoopbackAllocator, tmp_path: Path, encrypted: bool
) -> None:
    fuzz(launch, loopback, tmp_path, encrypted, seed=1, rounds=40, seconds=20)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "encrypted"])
def test_much_mutated_input_does_not_harm_an_agent(
    launch: Launcher, loopback: LoopbackAllocator, tmp_path: Path, encrypted: bool
) -> None:
    seed = int(os.environ.get("FUZZ_SEED") or 2)
    fuzz(launch, loopback, tmp_path, encrypted, seed, rounds=3000, seconds=600)
