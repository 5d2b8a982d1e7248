"""No client, by one request or by waiting, keeps the agent from serving the others."""

import contextlib
import http.client
import json
import socket

import msgpack
import pytest

from serfmp.client import Client, ClientError
from serfmp.discovery.http import api as http_api
from serfmp.io.rpc import server
from serfmp.system.descriptors import allow_descriptors
from serfmp.text.request_limits import ENTRIES_LIMIT, FAULTS_SHOWN
from tests.harness.discovery import Directory

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0
WEB = {"Name": "web", "Port": 80, "Check": {"TTL": "1h"}}


@pytest.fixture
def directory(launch, loopback, tmp_path):
    allow_descriptors(4096)
    started = Directory(launch.serfmp, loopback, "one", extra=["-registration", f"-state-dir={tmp_path}/state"])
    pids = started.agent.pids_by_role()
    yield started
    assert pids.items() <= started.agent.pids_by_role().items()


def put(directory, path, body=None):
    with contextlib.closing(http.client.HTTPConnection(directory.http.host, directory.http.port, 60)) as connection:
        connection.request("PUT", f"/v1/agent/{path}", body and json.dumps(body))
        response = connection.getresponse()
        return response.status, response.read().decode()


def connect(stack, address, request):
    client = stack.enter_context(socket.create_connection((address.host, address.port), DEADLINE_S))
    client.sendall(request)
    return client


@pytest.mark.parametrize(
    ("filters", "error"),
    [
        ({f"t{number}": "a" for number in range(ENTRIES_LIMIT + 1)}, "entries"),
        ({f"t{number}": rf"\pL{{9}}{number}" for number in range(1000)}, "too expensive"),
        ({"t": r"\pL" * 100_000}, "Unicode classes"),
        ({f"t{number}": r"\pL{0}" * 20 + str(number) for number in range(4000)}, "too expensive"),
    ],
    ids=["many", "costly", "long", "costly to read"],
)
def test_costly_filters_are_refused_and_the_connection_goes_on(directory, filters, error):
    with Client(str(directory.agent.options.rpc)) as client:
        with pytest.raises(ClientError, match=error):
            client.members_filtered(tags=filters)
        names = "|".join(["one", *(f"web-{number}.example.com" for number in range(2000))])
        assert [member.name for member in client.members_filtered(name=f"({names})")] == ["one"]


def test_a_registration_with_many_unknown_keys_gets_a_short_answer(directory):
    for count, expected in [(100, f"{100 - FAULTS_SHOWN} more"), (ENTRIES_LIMIT + 1, "entries")]:
        body = {"name": "web", "port": 80} | {f"key{number}": "x" for number in range(count)}
        status, text = put(directory, "service/register", body)
        assert (status, expected in text, len(text) < 5000) == (400, True, True), text[:1000]
        with pytest.raises(AssertionError, match=expected):
            directory.agent.connect().call("register", {"Service": body})


def test_blocking_queries_leave_room_for_a_heartbeat(directory):
    assert put(directory, "service/register", WEB)[0] == 200
    assert put(directory, "service/register", {"Name": "db", "Port": 81})[0] == 200
    index = directory.get("/v1/health/service/db").headers["X-Consul-Index"]
    request = f"GET /v1/health/service/db?index={index} HTTP/1.0\r\n\r\n".encode()
    with contextlib.ExitStack() as stack:
        first = connect(stack, directory.http, request)
        for number in range(http_api.CLIENT_LIMIT):
            connect(stack, directory.http, request)
            if number % 32 == 0:
                assert put(directory, "check/pass/service:web")[0] == 200
        assert b" 503 " in connect(stack, directory.http, request).recv(100)
        assert (put(directory, "check/pass/service:web")[0], directory.get("/members").status) == (200, 200)
        assert put(directory, "service/register", {"Name": "db", "Port": 82})[0] == 200
        assert b" 200 " in first.recv(100)


def test_streams_leave_room_for_a_heartbeat(directory):
    assert put(directory, "service/register", WEB)[0] == 200
    words = [{"Command": "handshake", "Seq": 1}, {"Version": 1}, {"Command": "stream", "Seq": 2}, {"Type": "user"}]
    errors = []
    with contextlib.ExitStack() as stack:
        for _ in range(server.CLIENT_LIMIT):
            client = connect(stack, directory.agent.options.rpc, b"".join(map(msgpack.packb, words)))
            answers = msgpack.Unpacker(stack.enter_context(client.makefile("rb", buffering=0)), read_size=256)
            errors.append([next(answers), next(answers)][1]["Error"])
        assert (errors.count(""), "Too many clients are waiting" in errors[-1]) == (server.WAITING_LIMIT, True)
        with Client(str(directory.agent.options.rpc)) as application:
            application.heartbeat("web")
