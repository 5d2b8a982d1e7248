"""TLS handshakes of new clients: timeouts, limits, errors and log lines."""

from __future__ import annotations

import socket
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

import msgpack
import pytest

from serfmp.config.certificates import read_certificates, server_context
from serfmp.io.rpc.tls_handshakes import (
    HANDSHAKE_LIMIT,
    HANDSHAKE_TIMEOUT_S,
    NEEDS_TLS,
    REFUSAL_TIMEOUT_S,
    STEPS_PER_ITERATION,
    Handshakes,
    TlsChannel,
    encode_plain_answer,
)
from serfmp.io.rpc.transport import Peer
from serfmp.process.log import LIMITED_PERIOD
from serfmp.process.loop import Loop
from tests.harness import eventually
from tests.harness.certificates import Authority

DEADLINE_S = 60.0
HANDSHAKE = msgpack.packb({"Command": "handshake", "Seq": 3}) + msgpack.packb({"Version": 1})


@dataclass
class Gate:
    """Handshakes on a loop whose clock the test sets."""

    context: ssl.SSLContext
    client: ssl.SSLContext
    now: float = 1000.0
    passed: list[tuple[TlsChannel, str]] = field(default_factory=list)
    counted: Counter[str] = field(default_factory=Counter)
    log: list[str] = field(default_factory=list)
    sockets: list[socket.socket] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.loop = Loop(lambda: self.now)
        self.handshakes = Handshakes(
            self.loop,
            lambda channel, peer: self.passed.append((channel, peer.name)),
            lambda kind: self.counted.update([kind]),
            lambda level, text: self.log.append(f"{level} {text}"),
        )

    def connect(self, name: str = "c") -> socket.socket:
        ours, theirs = socket.socketpair()
        self.handshakes.start(ours, Peer(name, name, local=True), self.context)
        self.sockets.append(theirs)
        return theirs

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.loop.run_once()

    def until(self, condition: Callable[[], object], what: str) -> None:
        def look() -> object:
            self.loop.call_soon(lambda: None)
            self.loop.run_once()
            return condition()

        eventually(look, DEADLINE_S, what)

    def close(self) -> None:
        self.handshakes.close()
        for channel, _ in self.passed:
            channel.close()
        for sock in self.sockets:
            sock.close()


@pytest.fixture(scope="module")
def contexts(tmp_path_factory: pytest.TempPathFactory) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    authority = Authority(tmp_path_factory.mktemp("tls"))
    cert, key = authority.issue("agent", "agent.example")
    client = ssl.create_default_context(cafile=authority.ca)
    client.load_cert_chain(*authority.issue("ops"))
    return server_context(read_certificates(cert, key, authority.ca, pytest.fail)), client


@pytest.fixture
def gate(contexts: tuple[ssl.SSLContext, ssl.SSLContext]) -> Iterator[Gate]:
    made = Gate(*contexts)
    yield made
    made.close()


def start_handshake(gate: Gate, sock: socket.socket) -> Callable[[], ssl.SSLSocket]:
    """Start a handshake in a thread. Return a function that waits for the connection."""
    found: list[ssl.SSLSocket] = []
    sock.settimeout(DEADLINE_S)

    def talk() -> None:
        found.append(gate.client.wrap_socket(sock, server_hostname="agent.example"))

    thread = threading.Thread(target=talk)
    thread.start()

    def result() -> ssl.SSLSocket:
        gate.until(lambda: not thread.is_alive(), "the client has shaken hands")
        thread.join()
        gate.sockets.append(found[0])
        return found[0]

    return result


def test_silent_clients_do_not_delay_a_handshake(gate: Gate) -> None:
    silent = [gate.connect(f"silent{number}") for number in range(20)]
    silent[0].sendall(b"\x16\x03\x01")
    client = start_handshake(gate, gate.connect("honest"))()
    client.sendall(b"request")
    gate.until(lambda: gate.passed, "it is through")
    ((channel, name),) = gate.passed
    assert (name, len(gate.handshakes.slots)) == ("honest", 20)
    gate.until(lambda: _received(channel) == b"request", "its request is there")
    assert gate.log == []


def _received(channel: TlsChannel) -> bytes:
    try:
        return channel.receive(1 << 16)
    except BlockingIOError:
        return b""


def test_an_incomplete_handshake_times_out(gate: Gate) -> None:
    stopped = gate.connect("stopped")
    stopped.sendall(hello(gate)[:-1])
    gate.pass_time(HANDSHAKE_TIMEOUT_S - 0.1)
    assert len(gate.handshakes.slots) == 1
    gate.pass_time(0.2)
    assert (len(gate.handshakes.slots), gate.counted) == (0, {"late": 1})
    assert gate.log == ["WARN Rejected client: stopped: the TLS handshake timed out after 10 s"]
    assert stopped.recv(1) == b""


def test_a_silent_client_is_replaced_first(gate: Gate) -> None:
    honest = gate.connect("honest")
    honest.sendall(hello(gate))
    gate.until(lambda: _peek(honest), "it was answered")
    silent = gate.connect("silent")
    for number in range(HANDSHAKE_LIMIT - 1):
        gate.connect(f"n{number}")
    assert (len(gate.handshakes.slots), gate.counted) == (HANDSHAKE_LIMIT, {"crowd": 1})
    assert silent.recv(1) == b""
    assert gate.log == [
        "WARN Rejected client: silent: too many TLS handshakes are in progress (128), and this one was too slow"
    ]


def hello(gate: Gate) -> bytes:
    """Return the first message of a client."""
    outgoing = ssl.MemoryBIO()
    tls = gate.client.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="agent.example")
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()


def test_an_iteration_advances_a_limited_number_of_handshakes(gate: Gate) -> None:
    hellos = []
    for number in range(3 * STEPS_PER_ITERATION):
        sock = gate.connect(f"n{number}")
        sock.sendall(hello(gate))
        hellos.append(sock)

    def answered() -> int:
        return sum(1 for sock in hellos if _peek(sock))

    for iteration in range(1, 4):
        gate.loop.run_once()
        assert answered() == iteration * STEPS_PER_ITERATION


def _peek(sock: socket.socket) -> bytes:
    try:
        return sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return b""


def test_an_event_of_a_closed_connection_does_not_end_its_successor(gate: Gate) -> None:
    gate.connect("evicted").sendall(b"\x16")
    (evicted,) = gate.handshakes.slots
    descriptor = evicted._sock.fileno()

    def replace() -> None:
        evicted.close()
        gate.connect("honest")

    gate.loop.call_soon(replace)  # after the poll that finds the data
    gate.loop.run_once()
    (honest,) = gate.handshakes.slots
    assert (honest.peer.name, honest._sock.fileno()) == ("honest", descriptor)
    assert gate.log == []


def test_a_handshake_continues_when_the_client_has_read_enough(gate: Gate) -> None:
    client = gate.connect()
    client.setblocking(False)
    (handshake,) = gate.handshakes.slots
    with suppress(BlockingIOError):
        while True:
            socket.socket.send(handshake._sock, b"x" * 1000)
    client.sendall(hello(gate))
    gate.loop.run_once()
    with suppress(BlockingIOError):
        while client.recv(1 << 20):
            pass
    gate.until(lambda: _peek(client) == b"\x16", "the agent has answered")


def test_a_client_without_tls_gets_an_error(gate: Gate) -> None:
    plain = gate.connect("plain")
    plain.sendall(HANDSHAKE)
    gate.until(lambda: gate.counted["plain"], "it is refused")
    assert msgpack.unpackb(plain.recv(4096)) == {"Error": NEEDS_TLS, "Seq": 3}
    assert plain.recv(1) == b""
    plain.sendall(b"more of it")
    gate.loop.run_once()
    assert len(gate.handshakes.slots) == 1
    plain.close()
    gate.until(lambda: not len(gate.handshakes.slots), "it is forgotten")
    assert gate.log == ["WARN Rejected client: plain: it does not use TLS"]


def test_a_refused_client_is_disconnected_after_a_timeout(gate: Gate) -> None:
    plain = gate.connect()
    plain.sendall(HANDSHAKE)
    gate.until(lambda: gate.counted["plain"], "it is refused")
    gate.pass_time(REFUSAL_TIMEOUT_S + 0.1)
    assert len(gate.handshakes.slots) == 0


def test_a_refused_client_is_counted_once(gate: Gate) -> None:
    gate.connect().sendall(HANDSHAKE)
    gate.until(lambda: gate.counted["plain"], "it is refused")
    for _ in range(HANDSHAKE_LIMIT):
        gate.connect()
    assert gate.counted == {"plain": 1}


def test_refusals_of_one_kind_are_logged_once_with_their_number(gate: Gate) -> None:
    def refuse(name: str, data: bytes) -> None:
        before = gate.counted.total()
        gate.connect(name).sendall(data)
        gate.until(lambda: gate.counted.total() > before, f"{name} is refused")

    for name in ("a", "b", "c"):
        refuse(name, b"GET / HTTP/1.1\r\n\r\n")
    refuse("d", b"\x16" + bytes(100))
    gate.now += LIMITED_PERIOD
    refuse("e", HANDSHAKE)
    assert gate.counted == {"plain": 4, "protocol": 1}
    assert gate.log[0] == "WARN Rejected client: a: it does not use TLS"
    assert gate.log[1].startswith("WARN Rejected client: d: TLS: ")
    assert gate.log[2:] == ["WARN Rejected client: e: it does not use TLS (2 similar messages suppressed)"]


def test_a_client_that_disconnects_during_the_handshake_is_logged(gate: Gate) -> None:
    gate.connect("gone").close()
    gate.until(lambda: gate.counted["gone"], "it is seen")
    assert gate.log == ["WARN Rejected client: gone: during the TLS handshake: it closed the connection"]
    assert len(gate.handshakes.slots) == 0


@pytest.mark.integration
@pytest.mark.parametrize("data", [b"\x16", b"\x16\x03", bytes(300), b"\x16" + bytes(300), b"\x16\x03\x01\x00\x05hello"])
def test_invalid_handshakes_are_refused_or_time_out(gate: Gate, data: bytes) -> None:
    gate.connect().sendall(data)
    gate.pass_time(HANDSHAKE_TIMEOUT_S + REFUSAL_TIMEOUT_S)
    gate.pass_time(HANDSHAKE_TIMEOUT_S)
    assert gate.counted.total() == 1
    assert not len(gate.handshakes.slots)


@pytest.mark.parametrize(
    "data",
    [
        *(b"", b"\x82", b"GET / HTTP/1.1", b"\xc1", b"\x90", b"\xff" * 100, HANDSHAKE[:9]),
        *(
            msgpack.packb(value)
            for value in ({"Seq": "1"}, {"Seq": True}, {"Seq": -1}, {"Command": "x"}, {"Seq": None})
        ),
    ],
)
def test_invalid_data_without_tls_gets_no_answer(data: bytes) -> None:
    assert encode_plain_answer(data) == b""
