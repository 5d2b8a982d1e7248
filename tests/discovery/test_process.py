"""DNS and HTTP of running agents. The services are plain tags of a second agent, as those of Serf are."""

import contextlib
import http.client
import json
import re
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode

import consul
import dns.message
import dns.query
import dns.rcode
import jsonschema
import psutil
import pytest

import serfmp
from serfmp.client import Client
from serfmp.discovery.dns import server as dns_server
from tests.harness import Endpoint, Launcher, LoopbackAllocator, eventually, processes
from tests.harness.agents import ROOT
from tests.harness.commands import run_command
from tests.harness.discovery import DEADLINE_S, Directory, ask_dns, own_network
from tests.harness.http_api import SPEC, follow, resolve

pytestmark = pytest.mark.integration

TAGS = {"svc.web": "8080", "svc.db": "5432:down", "role": "web", "rack-id": "\u2028é"}


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    path = tmp_path_factory.mktemp("discovery")
    with LoopbackAllocator() as loopback, Launcher(path, loopback) as launch:
        peer = launch.serfmp("web1", tags=TAGS)
        extra = ["-orchestration", f"-state-dir={path}/state"]
        directory = Directory(launch.serfmp, loopback, "web2", join=[peer], tags={"svc.web": "80"}, extra=extra)
        yield directory, peer


@pytest.fixture
def peer(pair):
    directory, agent = pair
    agent.set_tags(TAGS, list(agent.members()["web1"].tags.keys() - TAGS.keys()))
    eventually(
        lambda: directory.get("/members?name=web1").json()["members"][0]["tags"] == TAGS,
        DEADLINE_S,
        "the tags",
        ignoring=(AssertionError,),
    )
    return agent


@pytest.fixture
def directory(pair, peer):
    return pair[0]


def list_nodes(directory, path):
    return [instance["node"] for instance in directory.get(path).json()["services"]]


# --- our own routes ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", [path for path in SPEC["paths"] if path != "/page"])
def test_a_route_has_the_options_and_the_form_that_the_openapi_file_states(directory, path):
    operation = resolve(SPEC["paths"][path]["get"])
    options = {one["name"]: one["example"] for one in operation.get("parameters", ()) if one["in"] == "query"}
    path = path.replace("{name}", "5f0c2a9e" if "rollouts" in path else "web")
    refusal = directory.get(f"{path}?unknown")
    assert (refusal.status, refusal.headers.get_content_type()) == (400, "text/plain")
    assert refusal.body.decode().endswith(f"this endpoint accepts {', '.join(sorted(options)) or 'no parameters'}.\n")
    ((kind, content),) = operation["responses"]["200"]["content"].items()
    for query in ({}, options) if kind == "application/json" else ():
        target = f"{path}?{urlencode(query, doseq=True)}"
        reply = eventually(lambda at=target: (one := directory.get(at)).status != 202 and one, DEADLINE_S, "an answer")
        assert reply.headers["Content-Type"] == kind
        # test_page_routes.py checks the answers of the other routes with content.
        assert b"web1" in reply.body or not path.startswith(("/members", "/services", "/prometheus"))
        jsonschema.validate(reply.json(), content["schema"])


@pytest.mark.parametrize("path", ["/ui", "/ui/", "/ui/dc1/services"])
def test_the_path_of_consuls_ui_points_to_the_web_ui(directory, path):
    reply = directory.get(path)
    assert (reply.status, b"The web UI is at /," in reply.body) == (404, True)


@pytest.mark.smoke
def test_each_route_is_in_the_openapi_file_or_the_page(directory):
    reply = directory.get("/unknown")
    routes = re.findall(r"/[\w/-]+", reply.body.decode())
    assert reply.status == 404
    assert {route.replace("NAME", "{name}") for route in routes if "/v1/" not in route} == SPEC["paths"].keys()
    page = (ROOT / "docs/reference/discovery.md").read_text()
    assert [route for route in routes if f"`{route.removesuffix('NAME')}" not in page] == []


@pytest.mark.parametrize("command", ["members -detailed", "services"])
def test_a_route_has_the_json_of_its_command(directory, command):
    name, *flags = command.split()
    printed = json.loads(run_command(directory.agent, name, *flags, "-format=json").stdout)[name]
    served = directory.get(f"/{name}").json()[name]
    assert served == [{key: row[key] for key in served[0]} for row in printed]


def test_filters_select_instances(directory):
    assert list_nodes(directory, "/services") == ["web1", "web1", "web2"]
    assert list_nodes(directory, "/services/web?near") == ["web2", "web1"]
    assert list_nodes(directory, "/services/db?passing") == list_nodes(directory, "/services/none") == []
    assert list_nodes(directory, "/services/db?passing=false") == ["web1"]
    assert list_nodes(directory, "/services/web?tag=role=w.b") == ["web1"]
    assert list_nodes(directory, "/services/web?tag=role=") == ["web2"]
    assert list_nodes(directory, "/services/web?tag=role=we") == []
    assert list_nodes(directory, "/services/web?tag=role=we|eb") == []
    eventually(lambda: directory.get("/services/db?near").json()["services"][0]["rtt"], DEADLINE_S, "a distance")


def test_events_follow_a_snapshot_and_have_the_documented_form(directory, peer, launch):
    schemas = resolve(SPEC["paths"]["/events"]["get"]["responses"]["200"]["content"]["text/event-stream"]["x-events"])
    with follow(directory) as all_events:
        events = (event for event in all_events if event[0] != "timeline")
        seen = [next(events)]
        peer.set_tags({"svc.db": "5432"})
        seen += [next(events), next(events)]
        third = launch.serfmp("web3", join=[directory.agent], tags={"svc.web": "3"})
        seen += [next(events), next(events)]
        third.kill()
        seen += [next(events), next(events)]
        directory.agent.client().force_leave("web3", prune=True)
        while not {"member-removed", "service-removed"} <= dict(seen).keys():
            seen.append(next(events))
    assert [(kind, data.get("status", data.get("state"))) for kind, data in seen[:7]] == [
        ("snapshot", None),
        *[("member", "alive"), ("service", "passing")] * 2,
        ("member", "failed"),
        ("service", "unreachable"),
    ]
    assert dict(seen).keys() == schemas.keys() - {"timeline"}
    for kind, data in seen:
        jsonschema.validate(data, schemas[kind])


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/services?passng", "did you mean passing?"),
        ("/services?passing=yes", "true or false"),
        ("/services/Web%0a%ff", r"Invalid service name 'Web\n\xff'"),
        ("/members?tag=role", "tag=KEY=EXPRESSION"),
        ("/members?name=(", "Failed to compile"),
        ("/members?" + "&tag=a=b" * 9, "the maximum is 8"),
        ("/prometheus?service=a&service=b", "only be given once"),
        ("/v1/health/service/web?filter=x", "an operator is missing"),
        ("/v1/catalog/services?peer=a", "does not support peers"),
        ("/v1/catalog/service/web?passing", "Unsupported parameter 'passing'"),
        ("/v1/health/service/web?dc=other", "Unknown datacenter"),
        ("/v1/health/service/web?index=-1", "must be a number"),
        ("/v1/health/service/web?wait=5", "missing unit"),
        ("/v1/health/service/", "service name"),
        ("/v1/health/state/fine", "any, passing"),
        ("/rollouts/5F0C", "Invalid rollout ID"),
        ("/v1/kv/", "must end with a key"),
    ],
)
def test_an_invalid_request_gets_400_and_the_reason(directory, path, text):
    reply = directory.get(path)
    assert (reply.status, reply.headers["X-Content-Type-Options"]) == (400, "nosniff")
    assert text in reply.body.decode()


def test_without_a_token_the_host_must_be_an_address_or_localhost(directory):
    hosts = {"LOCALHOST:1": 200, "[::1]:1": 200, "127.0.0.1": 200, "a.example": 403, "127.0.0.1.example": 403, "": 403}
    assert {host: directory.get("/members", {"Host": host}).status for host in hosts} == hosts


def test_with_rpc_auth_each_request_needs_the_token(launch, loopback, tmp_path):
    (tmp_path / "a.json").write_text('{"rpc_auth": "secret"}')
    directory = Directory(launch.serfmp, loopback, "a", extra=[f"-config-file={tmp_path}/a.json"])
    for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "secret"}, {"X-Consul-Token": "\xff"}):
        assert [directory.get(path, headers).status for path in ("/members", "/v1/agent/self", "/x")] == [401] * 3
    for headers in ({"Authorization": "bearer secret"}, {"X-Consul-Token": "secret", "Host": "a.example"}):
        assert directory.get("/members", headers).status == 200
    paths = ("/v1/agent/self?token=secret", "/v1/agent/self?token=wrong", "/members?token=secret")
    assert [directory.get(path).status for path in paths] == [200, 401, 401]
    assert b"-orchestration" in directory.get("/v1/kv/a", {"X-Consul-Token": "secret"}).body


def test_an_invalid_tag_of_another_member_is_logged_and_ignored(directory, peer):
    peer.set_tags({"svc.Bad": "80", "svc.cache": "http"})
    directory.agent.wait_log("Ignoring tag 'svc.cache' on web1: 'http' does not begin with a port", DEADLINE_S)
    assert list(directory.get("/v1/catalog/services").json()) == ["db", "web"]


# --- Consul's routes --------------------------------------------------------------------------------------------------


@pytest.fixture
def api(directory):
    client = consul.Consul(directory.http.host, directory.http.port)
    with client.http.session:
        yield client


def test_py_consul_reads_catalog_and_health(api, peer):
    tags = ["rack-id=\u2028é", "role=web"]
    assert api.agent.self()["Config"]["NodeName"] == "web2"
    assert api.catalog.services()[1]["db"] == tags
    assert len({node["ID"] for node in api.catalog.nodes()[1]}) == 2
    (entry,) = api.health.service("WEB", tag=tags)[1]
    assert (entry["Node"]["Meta"]["role"], entry["Service"]["Address"]) == ("web", peer.bind.host)
    assert [one["ServicePort"] for one in api.catalog.service("web", near="_agent")[1]] == [80, 8080]
    assert [(check["ServiceName"], check["Output"]) for check in api.health.state("critical")[1]] == [("db", "failing")]
    assert [check["CheckID"] == "serfHealth" for check in api.health.state("any")[1]] == [False] * 3 + [True] * 2


def test_py_consul_reads_about_the_agent_and_one_node(api, directory):
    assert [api.status.leader()] == api.status.peers() == [str(directory.agent.bind)]
    assert [(member["Name"], member["Status"]) for member in api.agent.members()] == [("web1", 1), ("web2", 1)]
    assert api.catalog.node("web1")[1]["Services"]["web"]["Port"] == 8080
    assert [check["Status"] for check in api.health.node("WEB1")[1]] == ["passing", "critical", "passing"]
    assert [node["Node"] for node in api.catalog.nodes(node_meta={"role": "web"})[1]] == ["web1"]
    config = api.agent.self()["Config"]
    assert (config["Version"], config["SerfmpVersion"]) == ("1.8.0", serfmp.__version__)


@pytest.mark.parametrize(
    ("method", "path", "status", "text"),
    [
        ("PUT", "/v1/session/create", 405, "locks are not supported: they require a quorum"),
        ("GET", "/v1/session/list", 400, "locks are not supported: they require a quorum"),
        ("PUT", "/v1/kv/a/b?acquire=1", 405, "locks are not supported: they require a quorum"),
        ("DELETE", "/v1/kv/a?cas=0", 405, "(cas) are not supported: they require a quorum"),
        ("PUT", "/v1/txn", 405, "(cas) are not supported: they require a quorum"),
        ("PUT", "/v1/kv/session", 405, "serfmp value"),
        ("PUT", "/v1/catalog/register", 405, "registered with their own node's agent"),
        ("GET", "/v1/health/connect/web", 400, "does not support a service mesh"),
        ("POST", "/members", 405, "Method not allowed. Use GET or HEAD"),
        ("POST", "/", 405, "Method not allowed. Use GET or HEAD"),
    ],
)
def test_what_cannot_be_served_is_refused_with_the_reason(directory, method, path, status, text):
    with contextlib.closing(http.client.HTTPConnection(directory.http.host, directory.http.port, DEADLINE_S)) as client:
        client.request(method, path, b"{}")
        response = client.getresponse()
        assert (response.status, text in response.read().decode()) == (status, True)


@pytest.mark.smoke
def test_the_instances_in_the_record_of_another_agent_are_in_every_answer(launch, loopback, tmp_path):
    services = [
        {"name": "api", "id": "a", "port": 1, "tags": ["v2", "<b>"], "meta": {"git-sha": "1f"}},
        {"name": "api", "id": "b", "port": 2, "address": "127.0.0.9"},
    ]
    (tmp_path / "a.json").write_text(json.dumps({"services": services}))
    directory = Directory(launch.serfmp, loopback, "reader", extra=["-datacenter=EU"])
    schemas = resolve(SPEC["paths"]["/events"]["get"]["responses"]["200"]["content"]["text/event-stream"]["x-events"])
    with follow(directory) as events:
        owner = launch.serfmp("owner", join=[directory.agent], extra=[f"-config-file={tmp_path}/a.json"])
        eventually(lambda: len(directory.resolve("api.service.eu.serf")) == 2, DEADLINE_S, "both instances")
        assert directory.resolve("v2.api.service.serf") == [owner.bind.host]
        (entry,) = directory.get("/v1/health/service/api?tag=v2&dc=eu").json()
        assert (entry["Node"]["Datacenter"], entry["Service"]["Meta"]) == ("eu", {"git-sha": "1f"})
        assert [(one["id"], one["tags"]) for one in directory.get("/services/API").json()["services"]] == [
            ("a", ["v2", "<b>"]),
            ("b", []),
        ]
        first, second = targets = directory.get("/prometheus").json()
        jsonschema.validate(
            targets,
            resolve(SPEC["paths"]["/prometheus"]["get"]["responses"]["200"])["content"]["application/json"]["schema"],
        )
        labels = [first["labels"][f"__meta_serf_service_{name}"] for name in ("id", "tags", "meta_git_sha")]
        assert (labels, second["targets"]) == (["a", ",v2,<b>,", "1f"], ["127.0.0.9:2"])
        owner.client().leave()
        for kind, data in events:
            if kind in schemas:
                jsonschema.validate(data, schemas[kind])
            if (kind, data.get("id")) == ("service-removed", "b"):
                break


@pytest.mark.smoke
def test_a_blocking_query_waits_for_its_own_service(directory, peer):
    def wait(name, index, duration="5m"):
        reply = directory.get(f"/v1/health/service/{name}?index={index}&wait={duration}")
        return int(reply.headers["X-Consul-Index"]), len(reply.json())

    indexes = {name: wait(name, 1)[0] for name in ("web", "db", "new")}
    with ThreadPoolExecutor() as pool:
        waiting = {name: pool.submit(wait, name, index) for name, index in indexes.items()}
        peer.set_tags({"svc.db": "5432", "svc.new": "1"})
        assert waiting["new"].result() > (indexes["new"], 1)
        assert waiting["db"].result()[0] > indexes["db"]
        assert wait("web", indexes["web"], "1ms") == (indexes["web"], 2)
        assert not waiting["web"].done()
        peer.set_tags({}, delete=["svc.web", "svc.new"])
        assert waiting["web"].result()[1] == 1
        assert wait("new", waiting["new"].result()[0])[1] == 0


def test_retained_values_can_be_read_and_awaited(directory, api):
    with Client(str(directory.agent.options.rpc)) as client, ThreadPoolExecutor() as pool:
        index, missing = api.kv.get("app/a/b")
        first = pool.submit(api.kv.get, "app/a/b", index=index)
        client.set_value("app/a/b", b"\xff<")
        index, entry = first.result()
        assert (missing, entry["Value"], entry["ModifyIndex"]) == (None, b"\xff<", int(index))
        client.set_value("app/c", b"")
        client.set_value("other", b"x")
        prefix_index, entries = eventually(
            lambda: api.kv.get("other")[1] and api.kv.get("app/", recurse=True), 60, "all"
        )
        assert [(one["Key"], one["Value"]) for one in entries] == [("app/a/b", b"\xff<"), ("app/c", None)]
        assert api.kv.get("app/", keys=True, separator="/")[1] == ["app/a/", "app/c"]
        assert api.kv.get("app/a/b")[0] == index
        assert directory.get("/v1/kv/app/a/b?raw").body == b"\xff<"
        rest = pool.submit(api.kv.get, "app/", recurse=True, index=prefix_index)
        client.delete_value("app/a/b")
        assert [one["Key"] for one in rest.result()[1]] == ["app/c"]


# --- DNS and the process ----------------------------------------------------------------------------------------------


def test_a_tcp_client_may_send_several_queries_at_once_and_replaces_an_idle_one(directory):
    address = directory.dns.host, directory.dns.port
    with contextlib.ExitStack() as stack:
        idle, *_, client = [
            stack.enter_context(socket.create_connection(address, DEADLINE_S))
            for _ in range(dns_server.CLIENT_LIMIT + 1)
        ]
        queries = [dns.message.make_query(f"{name}.service.serf", "SRV").to_wire() for name in ("web", "db")]
        client.sendall(b"".join(len(query).to_bytes(2) + query for query in (*queries, queries[0][:-1])) + b"\0\1x")
        answers = [dns.query.receive_tcp(client)[0] for _ in range(3)]
        assert [(answer.rcode(), len(answer.additional)) for answer in answers] == [(0, 2), (0, 0), (1, 0)]
        assert (client.recv(1), idle.recv(1)) == (b"", b"")


@pytest.mark.parametrize("role", ["discovery", "detector"])
def test_requests_during_a_restart_get_the_whole_answer_and_changes_go_on(directory, peer, role):
    before = directory.resolve("web.service.serf"), directory.get("/v1/kv/?keys").body
    index = int(directory.get("/v1/catalog/services").headers["X-Consul-Index"])
    victim = psutil.Process(*directory.agent.pids_by_role()[role])
    victim.send_signal(signal.SIGKILL)
    eventually(lambda: not processes.is_running(victim), DEADLINE_S, "the process has ended")
    assert (directory.resolve("web.service.serf"), directory.get("/v1/kv/?keys").body) == before
    assert int(directory.get("/v1/catalog/services").headers["X-Consul-Index"]) >= index
    peer.set_tags({"svc.web": "8080:down"})
    eventually(lambda: directory.resolve("web.service.serf") == [directory.agent.bind.host], DEADLINE_S, "one is left")


def test_until_the_first_join_only_own_services_are_answered(launch, loopback):
    seed = loopback.endpoint()
    directory = Directory(launch.serfmp, loopback, "a", tags={"svc.web": "80"}, extra=[f"-retry-join={seed}"])
    assert len(directory.resolve("web.service.serf")) == 1
    assert directory.get("/v1/health/service/web").headers["X-Serfmp-Doubt"] == "joining"
    assert ask_dns(directory.dns, "db.service.serf").rcode() == dns.rcode.SERVFAIL
    paths = ("/members", "/prometheus", "/events", "/v1/catalog/services", "/v1/health/service/db", "/services/db")
    assert {directory.get(path).status for path in paths} == {503}
    launch.serfmp("b", bind=seed, join=[directory.agent], tags={"svc.web": "80"})
    eventually(lambda: directory.get("/services/db").status == 200, DEADLINE_S, "an answer")
    assert len(directory.resolve("web.service.serf")) == 2
    assert "X-Serfmp-Doubt" not in directory.get("/v1/health/service/web").headers


@pytest.mark.root
def test_dns_on_all_addresses_replies_from_the_asked_one_and_http_serves_a_unix_socket(launch, tmp_path_factory):
    path = tmp_path_factory.mktemp("s") / "http"
    with own_network():
        agent = launch.serfmp("a", tags={"svc.web": "80"}, extra=["-dns-addr=0.0.0.0:8600", f"-http-addr=unix:{path}"])
        for host in ("127.0.0.1", "127.3.2.1", "::1"):
            assert ask_dns(Endpoint(host, 8600), "web.service.serf").answer[0][0].address == agent.bind.host
        assert ask_dns(Endpoint("::1", 8600), "other.service.serf").rcode() == dns.rcode.SERVFAIL
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
        client.sendall(b"GET /services HTTP/1.1\r\nHost: any\r\n\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.1 200")
