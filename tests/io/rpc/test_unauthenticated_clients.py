"""Clients without authentication cannot lock others out of the RPC, nor fill its memory or the log."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress

import msgpack
import pytest

from serfmp.io.rpc import client_connection, server
from serfmp.io.rpc.client_connection import PREAUTH_VALUE_LIMIT
from serfmp.io.rpc.commands import LINES, STREAM_LIMIT
from tests.io.rpc.stage import RawClient, RpcStage, member

pytestmark = pytest.mark.integration

Start = Callable[..., RpcStage]
TOKEN = "sekrit"
PLACES = 12


def request(command: str, sequence: int, *body: object) -> bytes:
    return b"".join(map(msgpack.packb, ({"Command": command, "Seq": sequence}, *body)))


HANDSHAKE = request("handshake", 0, {"Version": 1})
AUTH = request("auth", 1, {"AuthKey": TOKEN})


def header(sequence: int, error: str = "") -> dict[str, object]:
    return {"Error": error, "Seq": sequence}


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Start the process with few places, and without deadlines unless a test sets them."""
    monkeypatch.setattr(server, "CLIENT_LIMIT", PLACES)
    monkeypatch.setattr(server, "LOCAL_RESERVE", 2)
    monkeypatch.setattr(client_connection, "PREAUTH_TIMEOUT_S", 3600.0)
    with ExitStack() as stack:
        yield lambda auth="": stack.enter_context(RpcStage(member("rpc1"), auth=auth))


def connect(stage: RpcStage, count: int, data: bytes = b"") -> list[RawClient]:
    clients = [stage.client(handshake=False) for _ in range(count)]
    for client in clients:
        with suppress(OSError):  # it may have given way already
            client.send_bytes(data)
    return clients


def authenticated(stage: RpcStage) -> RawClient:
    """Connect with handshake and token."""
    client = stage.client(handshake=False)
    client.send_bytes(HANDSHAKE + AUTH)
    assert client.take(2) == [header(0), header(1)]
    return client


@pytest.mark.parametrize(
    "data", [b"", HANDSHAKE, HANDSHAKE[:9], HANDSHAKE + request("auth", 1, {"AuthKey": "wrong"}), HANDSHAKE + b"\x81"]
)
def test_new_clients_replace_only_unauthenticated_ones(start: Start, data: bytes) -> None:
    stage = start(TOKEN)
    first = authenticated(stage)
    connect(stage, 3 * PLACES, data)
    last = authenticated(stage)
    for client in (first, last):
        assert client.ask("members", values=2)[0] == header(7)


def test_without_a_token_new_clients_replace_only_idle_ones(start: Start) -> None:
    stage = start()
    stream, asking = stage.client(), stage.client()
    assert stream.ask("stream", {"Type": "*"}) == [header(7)]
    asking.send({"Command": "event", "Seq": 8}, {"Name": "deploy"})
    stage.until(lambda: stage.state.pending, "the event is requested")
    idle = connect(stage, 3 * PLACES, HANDSHAKE)
    assert stage.client().ask("members", values=2)[0] == header(7)
    stage.until(lambda: idle[0].closed, "the idlest client is closed")
    stage.answer()
    assert asking.take(1) == [header(8)]
    stage.publish("deploy")
    assert stream.take(2)[1]["Name"] == "deploy"


def test_a_client_that_does_not_authenticate_in_time_is_disconnected(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_connection, "PREAUTH_TIMEOUT_S", 0.5)
    stage = start(TOKEN)
    silent, shaken = connect(stage, 1)[0], connect(stage, 1, HANDSHAKE)[0]
    honest = authenticated(stage)
    silent.wait_closed()
    assert shaken.wait_closed() == [header(0)]
    assert honest.ask("members", values=2)[0] == header(7)


def test_a_long_request_needs_authentication(start: Start) -> None:
    stage = start(TOKEN)
    long = request("event", 2, {"Name": "x", "Payload": bytes(5 * PREAUTH_VALUE_LIMIT)})
    stranger = connect(stage, 1, HANDSHAKE)[0]
    with suppress(OSError):
        stranger.send_bytes(long)
    assert stranger.wait_closed() == [header(0)]
    honest = connect(stage, 1, HANDSHAKE + AUTH + long + request("members", 3))[0]
    stage.until(lambda: stage.state.pending, "the event is requested")
    stage.answer()
    assert honest.take(4)[2:] == [header(2), header(3)]


def test_requests_before_authentication_are_answered_after_the_client_has_ended_its_output(start: Start) -> None:
    stage = start(TOKEN)
    client = connect(stage, 1, HANDSHAKE + request("members", 2) * 2 + AUTH + request("leave", 3))[0]
    client.sock.shutdown(socket.SHUT_WR)
    refused = header(2, "Authentication required")
    stage.until(lambda: stage.state.pending, "the leave is requested")
    stage.answer()
    assert client.wait_closed() == [header(0), refused, refused, header(1), header(3)]


def test_clients_with_the_largest_requests_are_disconnected_when_memory_runs_out(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REQUEST_MEMORY", 3 * 2**20)
    stage = start()
    small = stage.client()
    small.send_bytes(request("event", 1) + b"\x81")
    unfinished = request("event", 1) + b"\xc6\x00\x0f\x00\x00"
    clients = [stage.client() for _ in range(5)]
    for client in clients:
        with suppress(OSError):
            client.send_bytes(unfinished + bytes(800_000))
    stage.until(lambda: sum(client.closed for client in clients) >= 4, "large ones are closed")
    small.send_bytes(b"\xa4Name\xa1x")
    stage.until(lambda: stage.state.pending, "the small one is complete")


def test_wrong_tokens_are_answered_late_and_the_right_one_at_once(start: Start) -> None:
    stage = start(TOKEN)
    guesses = b"".join(request("auth", number, {"AuthKey": "wrong"}) for number in range(1, 200))
    guessing = connect(stage, PLACES - 2, HANDSHAKE + guesses)
    stage.until(lambda: len(guessing[0].values) > 1, "a guess is answered")
    honest = authenticated(stage)
    assert honest.ask("members", values=2)[0] == header(7)
    assert sum(len(client.values) for client in guessing) < 100
    assert sum("Invalid authentication token from client: 127.0.0.1:" in line for line in stage.log) == 1


def test_invalid_requests_cause_a_limited_number_of_log_lines(start: Start) -> None:
    stage = start()
    for data in (request("members", 1), b"\xc1", HANDSHAKE[:9]):
        for _ in range(2 * LINES):
            client = connect(stage, 1, data)[0]
            client.sock.shutdown(socket.SHUT_WR)
            client.wait_closed()
    stage.client().ask("members", values=2)
    errors = [line for line in stage.log if "[ERR]" in line]
    assert 2 <= len(errors) <= 2 * LINES


def test_a_connection_can_have_a_limited_number_of_streams(start: Start) -> None:
    client = start().client()
    client.send(*(part for number in range(1, STREAM_LIMIT + 2) for part in ({"Command": "stream", "Seq": number}, {})))
    answers = client.take(STREAM_LIMIT + 1)
    assert [answer["Error"] for answer in answers[:-1]] == [""] * STREAM_LIMIT
    assert answers[-1]["Error"].startswith("Too many streams")
