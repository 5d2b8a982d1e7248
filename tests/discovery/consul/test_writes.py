"""Consul's routes below /v1/agent/ of a running agent. test_consul_writes_compared.py has the real Consul."""

import base64
import contextlib
import http.client
import json
import signal
import socket
import subprocess
import tempfile
import time

import psutil
import pytest

from serfmp.client import Client
from serfmp.discovery.consul.writes import REFUSAL_LINES
from serfmp.discovery.http.api import BODY_LIMIT
from tests.harness import Endpoint, Launcher, LoopbackAllocator, eventually
from tests.harness.certificates import Authority
from tests.harness.consul import send
from tests.harness.discovery import DEADLINE_S, Directory, http_get, own_network

pytestmark = pytest.mark.integration

WEB = {"Name": "web", "Port": 80}


def registering(path):
    return ["-registration", f"-state-dir={path}/state"]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    path = tmp_path_factory.mktemp("writes")
    services = [{"name": "plain", "port": 1}, {"name": "db", "id": "db1", "port": 2, "tags": ["primary"]}]
    (path / "services.json").write_text(json.dumps({"services": services}))
    extra = [*registering(path), f"-config-file={path}/services.json"]
    with LoopbackAllocator() as loopback, Launcher(path, loopback) as launch:
        yield Directory(launch.serfmp, loopback, "n1", tags={"svc.tagged": "3"}, extra=extra)


@pytest.fixture
def directory(shared):
    yield shared
    for id in list_ids(shared) - {"plain", "db1", "tagged"}:
        assert send(shared.http, f"service/deregister/{id}").status == 200


def list_ids(directory):
    return set(directory.get("/v1/agent/services").json())


def test_a_change_is_in_the_next_local_answer_beside_the_configured_services(directory):
    for _ in range(5):  # faster than the node announces its record
        assert send(directory.http, "service/register", WEB).status == 200
        assert list_ids(directory) == {"web", "plain", "db1", "tagged"}
        assert send(directory.http, "service/deregister/web").status == 200
        assert list_ids(directory) == {"plain", "db1", "tagged"}
    assert directory.get("/v1/agent/service/db1").json()["Tags"] == ["primary"]


def test_a_confirmed_change_is_in_all_answers_of_the_confirming_process_at_once(directory):
    """One process serves HTTP and DNS, and another RPC. Each gets a change before its own answer, not the other's."""
    path = "/v1/health/service/web?passing&near=n2&peer=&partition=default&hash=1"
    send(directory.http, "service/register", WEB | {"ID": "down", "Check": {"TTL": "10m"}})  # so no list is unsure
    steps = [("register", 1), ("maintenance/web?enable=true", 0), ("maintenance/web?enable=false", 1)]
    for write, count in [*steps, ("deregister/web", 0)] * 3:
        assert send(directory.http, f"service/{write}", WEB).status == 200
        assert len(directory.get(path).json()) == len(directory.resolve("web.service.serf")) == count, write
    with Client(str(directory.agent.options.rpc)) as client:
        calls = [
            (client.register_service, {"name": "web", "port": 80}, 1),
            (client.begin_maintenance, "web", 0),
            (client.end_maintenance, "web", 1),
            (client.deregister_service, "web", 0),
        ]
        for call, argument, count in calls * 3:
            call(argument)
            assert len(client.services("web", passing=True)) == count, call


def test_a_refused_registration_is_logged_at_a_bounded_rate(directory):
    began = time.monotonic()
    for _ in range(50):
        assert send(directory.http, "service/register", {"Name": "billing", "Check": {"Interval": "1s"}}).status == 400
    periods = 2 + (time.monotonic() - began) // 10
    line = "Rejected PUT /v1/agent/service/register for 'billing' with status 400: check: a check requires one of"

    def is_logged():  # earlier tests may have used up the lines of this period
        send(directory.http, "service/register", {"Name": "billing", "Check": {"Interval": "1s"}})
        return line in directory.agent.log()

    assert directory.agent.log().count(line) <= periods * REFUSAL_LINES
    eventually(is_logged, DEADLINE_S, "the refusal is logged")


def test_a_check_may_name_this_host_and_have_a_password(directory):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)
        checks = [
            {"HTTP": f"http://ann:p%40ss@localhost:{listener.getsockname()[1]}/", "Interval": "1s"},
            {"TCP": f"{socket.gethostname()}:1", "Interval": "1h"},
        ]
        assert send(directory.http, "service/register", WEB | {"Checks": checks}).status == 200
        with listener.accept()[0] as connection:
            assert b"Basic " + base64.b64encode(b"ann:p@ss") in connection.recv(4096)


@pytest.mark.smoke
def test_heartbeats_decide_whether_an_instance_is_in_dns(directory):
    send(directory.http, "service/register", WEB | {"Check": {"TTL": "10m"}})
    own = [directory.agent.bind.host]
    for verb, addresses in ("pass", own), ("fail", []), ("warn", own):
        assert send(directory.http, f"check/{verb}/service:web").status == 200
        eventually(lambda wanted=addresses: directory.resolve("web.service.serf") == wanted, DEADLINE_S, verb)


def test_a_registered_check_is_one_get_without_a_body(directory):
    """Any user can register a check, and it connects as the agent's user, whom RPC and HTTP obey."""
    smuggled = "x\r\n\r\nPUT /v1/agent/maintenance?enable=true HTTP/1.1"
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.getsockname()[1]}/"

        def register(**check):
            return send(directory.http, "service/register", WEB | {"Check": {"HTTP": url, "Interval": "1s"} | check})

        hostile = [{"Method": "PUT"}, {"Body": "x"}, {"HTTP": url + smuggled}]
        hostile += [{"Header": {"A": [smuggled]}}, {"Header": {smuggled: ["x"]}}]
        assert [register(**check).status for check in hostile] == [400] * len(hostile)
        assert register().status == 200
        server.settimeout(DEADLINE_S)
        with server.accept()[0] as connection:
            head, _, rest = connection.recv(4096).partition(b"\r\n\r\n")
    assert (head.split(b"\r\n")[0], rest) == (b"GET / HTTP/1.1", b"")


def test_the_agent_runs_a_registered_check(directory):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        check = {"TCP": f"localhost:{listener.getsockname()[1]}", "Interval": "1s"}
        assert send(directory.http, "service/register", WEB | {"Check": check}).status == 200
        eventually(lambda: directory.get("/v1/agent/health/service/id/web").status == 200, DEADLINE_S, "it passes")
    eventually(lambda: directory.get("/v1/agent/health/service/name/WEB").status == 503, DEADLINE_S, "it fails")


@pytest.mark.parametrize("path", ["id/web", "name/web"])
def test_local_health_is_available_as_json_and_as_text(directory, path):
    """Consul's Go client always asks for `format=json`."""
    assert send(directory.http, "service/register", WEB | {"Check": {"TTL": "10m"}}).status == 200
    url = f"/v1/agent/health/service/{path}"
    for verb, status, word in (("pass", 200, b"passing"), ("warn", 429, b"warning"), ("fail", 503, b"critical")):
        assert send(directory.http, f"check/{verb}/service:web").status == 200
        eventually(lambda wanted=status: directory.get(url).status == wanted, DEADLINE_S, verb)
        as_json, as_text = directory.get(f"{url}?format=json"), directory.get(f"{url}?format=text")
        assert (as_json.status, as_json.body) == (status, directory.get(url).body)
        assert (as_text.status, as_text.body) == (status, word)
    assert directory.get(f"{url}2?format=text").status == 404


@pytest.mark.parametrize(
    ("path", "body", "status", "reason"),
    [
        (
            "service/register",
            WEB | {"Check": {"Args": ["true"], "Interval": "1s"}},
            400,
            "cannot run commands or read files",
        ),
        (
            "service/register",
            WEB | {"Check": {"Script": "true", "Interval": "1s"}},
            400,
            "cannot run commands or read files",
        ),
        (
            "service/register",
            WEB | {"Check": {"GRPC": ":1", "Interval": "1s"}},
            400,
            "check.GRPC: serfmp does not support",
        ),
        ("service/register", WEB | {"Connect": {"SidecarService": {}}}, 400, "does not support a service mesh"),
        ("service/register", WEB | {"Port": "80"}, 400, "port: expected a whole number"),
        ("service/register", WEB | {"Tags": ["a\nb"]}, 400, "line break"),
        ("service/register", {"Name": "plain"}, 400, "in the agent's configuration"),
        ("service/register", b"[" * 50000, 400, "Request decode failed"),
        ("service/register", b'{"Name": "\xff"}', 400, "is invalid"),
        ("service/register", [], 400, "expected an object"),
        ("service/register", b" " * (BODY_LIMIT + 1), 413, str(BODY_LIMIT)),
        ("service/register?unknown", WEB, 400, "Unsupported parameter"),
        ("service/deregister/", None, 400, "must end with an ID"),
        ("service/deregister/db1", None, 400, "reload the agent"),
        ("service/deregister/tagged", None, 400, "configuration"),
        ("service/maintenance/plain?enable=true", None, 400, "serfmp drain"),
        ("check/register", {"Name": "disk", "TTL": "1s"}, 400, "does not support node-level checks"),
        ("check/register", {"Name": "disk", "TTL": "1s", "ServiceID": "db1"}, 400, "configuration"),
        ("check/deregister/service:db1", None, 400, "configuration"),
        ("check/pass/%ff%0a", None, 500, "does not have associated TTL"),
        ("leave", None, 405, "serfmp leave"),
        ("/v1/session/create", {}, 405, "quorum"),
        ("/v1/kv/lock?acquire=1", b"", 405, "quorum"),
        ("/v1/catalog/register", {}, 405, "/v1/agent/service/register"),
        ("/", None, 405, "Method not allowed. Use GET"),
    ],
    ids=range(25),
)
def test_a_refusal_has_its_reason_and_changes_nothing(directory, path, body, status, reason):
    reply = send(directory.http, path, body)
    assert (reply.status, reply.body.count(b"\n")) == (status, 1)
    assert reason in reply.body.decode()
    assert list_ids(directory) == {"plain", "db1", "tagged"}


@pytest.mark.parametrize("method", ["GET", "HEAD", "POST", "DELETE", "OPTIONS"])
def test_only_put_writes_because_any_page_can_make_a_browser_send_the_others(directory, method):
    send(directory.http, "service/register", WEB)
    reply = send(directory.http, "service/deregister/web", method=method)
    assert (reply.status, reply.headers["Allow"]) == (405, "PUT")
    assert "web" in list_ids(directory)


def test_a_foreign_host_name_may_not_write(directory):
    assert send(directory.http, "service/register", WEB, headers={"Host": "page.example"}).status == 403
    assert "web" not in list_ids(directory)


def test_a_write_waits_for_a_restarted_detector(directory):
    (pid,) = directory.agent.pids_by_role()["detector"]
    psutil.Process(pid).send_signal(signal.SIGKILL)
    assert send(directory.http, "service/register", WEB).status == 200
    assert "web" in list_ids(directory)


def test_without_the_setting_nothing_is_written_and_local_reads_work(launch, loopback):
    directory = Directory(launch.serfmp, loopback, "n1", tags={"svc.tagged": "3"})
    reply = send(directory.http, "service/register", WEB)
    assert (reply.status, b"registration = true" in reply.body) == (403, True)
    assert list_ids(directory) == {"tagged"}


@pytest.mark.linux
def test_a_client_of_a_unix_socket_may_write(launch, tmp_path_factory):
    path = tmp_path_factory.mktemp("unix")
    launch.serfmp("n1", extra=[*registering(path), f"-http-addr=unix:{path}/s"])
    with contextlib.closing(http.client.HTTPConnection("any.example")) as client:
        client.sock = socket.socket(socket.AF_UNIX)
        client.sock.settimeout(DEADLINE_S)
        client.sock.connect(f"{path}/s")
        client.request("PUT", "/v1/agent/service/register", json.dumps(WEB))
        assert client.getresponse().status == 200


@pytest.mark.root
def test_the_leader_needs_no_token(launch, loopback, tmp_path):
    (tmp_path / "token").write_text("token-0123456789")
    address = loopback.endpoint()
    launch.serfmp("n1", extra=[f"-http-addr={address}", f"-read-token-file={tmp_path}/token"])
    assert [send(address, f"/v1/{path}", method="GET").status for path in ("status/leader", "agent/self")] == [200, 401]


def test_rpc_auth_is_needed_on_loopback_and_is_not_enough_from_another_address(launch, tmp_path):
    (tmp_path / "auth.json").write_text('{"rpc_auth": "secret"}')
    local, other, token = Endpoint("127.0.0.1", 8500), Endpoint("192.0.2.1", 8500), {"X-Consul-Token": "secret"}
    with own_network():
        subprocess.run(["ip", "address", "add", "192.0.2.1/32", "dev", "lo"], check=True, timeout=DEADLINE_S)
        extra = [*registering(tmp_path), "-http-addr=0.0.0.0:8500", f"-config-file={tmp_path}/auth.json"]
        launch.serfmp("n1", extra=extra, wait=False)
        eventually(lambda: http_get(local, "/"), DEADLINE_S, "it serves", ignoring=(OSError,))
        assert send(local, "service/register", WEB).status == 401
        assert send(other, "service/register", WEB, headers=token).status == 403
        assert http_get(other, "/v1/agent/services", token).json() == {}
        assert send(local, "service/register", WEB, headers=token).status == 200


@pytest.mark.parametrize(
    ("settings", "token", "status"),
    [
        ({}, "", 200),
        ({"rpc_auth": "all", "register_token": "some"}, "all", 200),
        ({"rpc_auth": "all", "register_token": "some"}, "some", 403),
        ({"rpc_auth": "all"}, "", 401),
        ({"register_token": "some"}, "some", 403),
        ({"control_socket": "control"}, "", 403),
    ],
)
def test_the_maintenance_of_the_node_is_a_drain_for_a_client_that_may_command(
    launch, loopback, tmp_path, settings, token, status
):
    def count_passing():
        return len(http_get(address, "/v1/health/service/web?passing", {"X-Consul-Token": "all"}).json())

    address = loopback.endpoint()
    with tempfile.TemporaryDirectory(prefix="s") as short:
        env = {f"SERFMP_{key.upper()}": value.replace("control", f"{short}/c") for key, value in settings.items()}
        env |= {"SERFMP_REGISTRATION": str("register_token" in settings).lower()}
        extra = [f"-http-addr={address}", f"-state-dir={tmp_path}/state", "-tag=svc.web=80"]
        with launch.serfmp("n1", extra=extra, env=env, wait=False):
            eventually(count_passing, DEADLINE_S, "it passes", ignoring=(OSError, AssertionError))
            for enable, passing in ("true", int(status != 200)), ("false", 1):
                reply = send(address, f"maintenance?enable={enable}&reason=disk", headers={"X-Consul-Token": token})
                assert reply.status == status, reply.body
                eventually(lambda passing=passing: count_passing() == passing, DEADLINE_S, f"{passing} pass")


@pytest.mark.parametrize("guard", ["unix socket", "certificates"])
def test_http_does_not_drain_a_node_whose_rpc_is_guarded(launch, loopback, tmp_path, guard):
    address, authority = loopback.endpoint(), Authority(tmp_path)
    cert, key = authority.issue("agent", "localhost")
    with tempfile.TemporaryDirectory(prefix="s") as short:
        flags = {
            "unix socket": [f"-rpc-addr=unix://{short}/rpc"],
            "certificates": [f"-rpc-tls-cert={cert}", f"-rpc-tls-key={key}", f"-rpc-tls-ca={authority.ca}"],
        }
        with launch.serfmp("n1", extra=[f"-http-addr={address}", *registering(tmp_path), *flags[guard]], wait=False):
            eventually(
                lambda: send(address, "service/register", WEB).status == 200,
                DEADLINE_S,
                "a registration",
                ignoring=(OSError,),
            )
            assert send(address, "maintenance?enable=true").status == 403


def test_what_traefik_watches_differs_for_each_change_of_a_plain_service(launch, loopback):
    def watched():
        return directory.get("/v1/health/state/any").body

    directory = Directory(launch.serfmp, loopback, "n1", tags={"svc.web": "80"})
    for change in {"svc.web": "81"}, {"zone": "a"}:
        before = watched()
        directory.agent.set_tags(change)
        eventually(lambda before=before: watched() != before, DEADLINE_S, f"the answer differs after {change}")


def test_a_minority_answers_that_a_service_is_empty_if_its_last_list_was(launch, loopback):
    directory = Directory(launch.serfmp, loopback, "n1")
    other = launch.serfmp("n2", join=[directory.agent], tags={"svc.web": "80", "svc.sick": "81:down"})
    eventually(lambda: directory.resolve("web.service.serf"), DEADLINE_S, "the service is listed")
    other.kill()
    directory.agent.wait_statuses({"n1": "alive", "n2": "failed"}, DEADLINE_S)
    canary, web, sick = (directory.get(f"/v1/health/service/{name}?passing") for name in ("canary", "web", "sick"))
    assert (canary.json(), canary.headers["X-Serfmp-Doubt"]) == ([], "cut-off")
    assert (len(web.json()), sick.json()) == (1, [])
