"""The answers of the HTTP API, with the test as its client and as the detector (docs/reference/discovery.md)."""

import json
import re
import socket
from contextlib import ExitStack, suppress

import pytest

from serfmp.config.settings import AgentConfig
from serfmp.discovery.catalog import Catalog
from serfmp.discovery.http.api import HttpApi
from serfmp.model import registration_requests as requests
from serfmp.model.handler_reports import ABSENT, SERF
from serfmp.model.members import MemberStatus
from serfmp.model.requests import CoordinateRequest, DrainRequest, RoundTripsRequest
from serfmp.model.stale_view import Completeness, StoreStaleness
from serfmp.model.values import ValueEntry
from serfmp.process.loop import Loop
from tests.discovery.catalogs import make_member, offer
from tests.events.pool_rig import ScriptedChannel, ScriptedChild, ignore
from tests.harness import eventually


class Listener(socket.socket):
    """Closes the accepted connections, which a server leaves to the exit of its process."""

    def __init__(self, cleanup):
        super().__init__()
        self._cleanup = cleanup
        self.bind(("127.0.0.1", 0))
        self.listen()

    def accept(self):
        connection, address = super().accept()
        return self._cleanup.enter_context(connection), address


class Api:
    """A node `own` with three instances, a member `near` with one, and a failed member."""

    def __init__(self, cleanup, **settings):
        self._cleanup, self._loop, self.sent, self.values = cleanup, Loop(), [], {}
        self.child = ScriptedChild(self._loop, 1, None)
        self.child.config = AgentConfig("own", **settings)
        self.detector = ScriptedChannel(self._loop, self.sent, ignore, 0)
        self.catalog = Catalog("own", lambda: 1.0)
        self.catalog.set_completeness(Completeness())
        self.catalog.store_staleness = StoreStaleness("")
        self.add(
            "own",
            offer("w1", "web", 80, "passing"),
            offer("w2", "web", 81, "warning"),
            offer("db", "db", 5, "critical"),
        )
        self.add("near", offer("web", "web", 82), tags={"zone": "a"})
        self.add("dead", status=MemberStatus.FAILED)
        self._listener = cleanup.enter_context(Listener(cleanup))
        HttpApi(self.child, self._listener, self.catalog, self.detector, self.values, {}, str)

    def add(self, name, *instances, **options):
        self.catalog.update(name, make_member(name, *instances, **options))

    def open(self, target, method="GET", body="", headers=""):
        sock = self._cleanup.enter_context(socket.create_connection(self._listener.getsockname()))
        sock.sendall(f"{method} {target} HTTP/1.0\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        sock.setblocking(False)
        return sock

    def read(self, sock, end=None):
        """Serve until the connection is closed, or the received text contains `end`. Return that text."""
        received = bytearray()

        def is_whole():
            for _ in range(20):
                self._loop.skip_wait()
                self._loop.run_once()
                with suppress(BlockingIOError):
                    received.extend(chunk := sock.recv(65536))
                    if not chunk or (end and end.encode() in received):
                        return True
            return False

        eventually(is_whole, 60, "the answer has arrived")
        return received.decode()

    def ask(self, *request, **options):
        head, _, body = self.read(self.open(*request, **options)).partition("\r\n\r\n")
        return int(head.split()[1]), body.strip()

    def get(self, target):
        status, body = eventually(lambda: (answer := self.ask(target))[0] != 202 and answer, 60, "it is collected")
        assert status == 200, body
        return json.loads(body)

    def get_collected(self, target):
        """Return a result of the detector, without its time."""
        return {key: value for key, value in self.get(target).items() if key != "at"}


@pytest.fixture
def create():
    with ExitStack() as cleanup:
        yield lambda **settings: Api(cleanup, **settings)


@pytest.fixture
def api(create):
    return create(registration=True, orchestration=True)


@pytest.mark.parametrize(
    ("query", "names"),
    [
        ("", ["dead", "near", "own"]),
        ("status=alive", ["near", "own"]),
        ("name=n.*", ["near"]),
        ("name=n", []),
        ("tag=zone=a", ["near"]),
    ],
)
def test_members_are_sorted_and_filters_match_whole_values(api, query, names):
    assert [one["name"] for one in api.get(f"/members?{query}")["members"]] == names


def test_services_can_be_selected_and_sorted_by_distance(api):
    assert sorted(one["port"] for one in api.get("/services")["services"]) == [5, 80, 81, 82]
    assert api.get("/services/db?passing")["services"] == []
    assert [one["port"] for one in api.get("/services/web?tag=zone=a")["services"]] == [82]
    api.catalog.set_round_trips([("near", 0.25)])
    assert [one["rtt"] for one in api.get("/services/web?near")["services"]] == [0, 0, 0.25]
    assert [one["targets"] for one in api.get("/prometheus?service=db")] == [["127.0.0.1:5"]]


@pytest.mark.parametrize(
    ("method", "target", "status", "text"),
    [
        ("GET", "/nothing", 404, "/services/NAME"),
        ("GET", "/ui/", 404, "The web UI is at /"),
        ("GET", "/members?colour=red", 400, "colour"),
        ("GET", "/members?name=(", 400, "("),
        ("GET", "/values", 400, "orchestration"),
        ("GET", "/rollouts", 400, "-orchestration"),
        ("POST", "/members", 405, "Use GET or HEAD"),
        ("GET", "/v1/agent/service/deregister/w1", 405, "Use PUT"),
        ("PUT", "/v1/agent/service/deregister/w1", 403, "registration"),
    ],
)
def test_a_refusal_has_its_status_and_its_reason(create, method, target, status, text):
    api = create()
    answer = api.ask(target, method)
    assert (answer[0], text in answer[1], api.sent) == (status, True, [])


def test_with_a_token_only_the_page_and_the_leader_are_public(create):
    api = create(rpc_auth="secret")
    assert [api.ask(target)[0] for target in ("/", "/v1/status/leader", "/members", "/nothing")] == [200, 200, 401, 401]
    assert [api.ask("/members", headers=f"Authorization: Bearer {one}\r\n")[0] for one in ("secret", "x")] == [200, 401]
    assert api.ask("/v1/agent/maintenance?enable=true", "PUT")[0] in {401, 403}
    assert (api.child.metrics.counters["serfmp.api.denied"], api.sent) == (4, [])


def test_the_event_stream_has_a_snapshot_and_then_each_change(api):
    stream = api.open("/events")
    snapshot = json.loads(api.read(stream, "}\n\n").partition("event: snapshot\ndata: ")[2].partition("\n")[0])
    assert (snapshot["node"], len(snapshot["members"]), len(snapshot["services"])) == ("own", 3, 4)
    api.catalog.update("near", None)
    api.add("last")
    events = re.findall(r"event: (.*)", api.read(stream, '"last"'))
    assert events == ["member-removed", "service-removed", "member"]


def test_distances_are_listed_for_living_members_that_have_a_coordinate(api):
    def answer(request):
        if isinstance(request, RoundTripsRequest):
            return [{"own": None, "near": 0.12345678}[node] for node in request.nodes], ""
        return (([1.0], 0.1, 0.2, 0.3) if request == CoordinateRequest("own") else None), ""

    api.detector.answer = answer
    assert api.get_collected("/round-trips") == {"round_trips": {"near": 0.123457}}
    row = {"node": "own", "vector": [1.0], "error": 0.1, "adjustment": 0.2, "height": 0.3}
    assert api.get_collected("/coordinates") == {"total": 2, "coordinates": [row]}


@pytest.mark.parametrize(
    ("query", "node", "status"), [("", "own", "alive"), ("dead", "dead", "failed"), ("x", "x", "none")]
)
def test_why_has_the_status_even_if_the_detector_does_not_answer(api, query, node, status):
    api.detector.answer = lambda _request: (None, "it restarts")
    assert api.get_collected(f"/why?node={query}") == {
        "node": node,
        "status": status,
        "cause": "it restarts",
        "entries": [],
    }


def test_values_are_shown_only_if_they_are_short_text(api):
    contents = {"d": b"x" * 128, "c": b"x" * 129, "b": b"\xff", "a": None}
    api.values |= {key: ValueEntry(key, 1, "own", value) for key, value in contents.items()}
    rows = [(one["key"], one["size"], one["value"]) for one in api.get("/values")["values"]]
    assert rows == [("b", 1, None), ("c", 129, None), ("d", 128, "x" * 128)]


@pytest.mark.parametrize(
    ("path", "status", "text"),
    [
        ("id/w1", 200, "passing"),
        ("name/WEB", 429, "warning"),
        ("id/db", 503, "critical"),
        ("name/x", 404, "unknown service"),
    ],
)
def test_local_health_is_that_of_the_worst_instance(api, path, status, text):
    assert api.ask(f"/v1/agent/health/service/{path}?format=text") == (status, text)
    assert api.ask(f"/v1/agent/health/service/{path}")[0] == status


def test_the_routes_of_the_agent_know_only_its_own_instances(api):
    assert list(api.get("/v1/agent/services")) == ["db", "w1", "w2"]
    assert list(api.get("/v1/agent/checks?filter=Status==critical")) == ["service:db"]
    assert api.get("/v1/agent/service/w2")["Port"] == 81
    assert api.ask("/v1/agent/service/web") == (404, "unknown service ID: web")


@pytest.mark.parametrize(
    ("target", "body", "change"),
    [
        ("service/deregister/a%20b", "", requests.DeregisterRequest("a b")),
        ("service/maintenance/w1?enable=true&reason=disk", "", requests.MaintenanceRequest("w1", "disk")),
        ("service/maintenance/w1?enable=false&reason=disk", "", requests.MaintenanceRequest("w1", None)),
        ("maintenance?enable=true", "", DrainRequest(drain=True, reason="", ends_others=False)),
        ("maintenance?enable=false", "", DrainRequest(drain=False, reason="", ends_others=False)),
        ("check/deregister/c", "", requests.RemoveCheckRequest("c")),
        ("check/warn/c?note=slow", "", requests.HeartbeatRequest("c", "warning", "slow")),
        ("check/update/c", '{"Status": "critical", "Output": "o"}', requests.HeartbeatRequest("c", "critical", "o")),
    ],
)
def test_a_write_asks_the_detector_once(api, target, body, change):
    assert (api.ask(f"/v1/agent/{target}", "PUT", body), api.sent) == ((200, ""), [change])


@pytest.mark.parametrize(("query", "keeps_checks"), [("", True), ("?replace-existing-checks", False)])
def test_a_registration_keeps_other_checks_unless_it_replaces_them(api, query, keeps_checks):
    assert api.ask(f"/v1/agent/service/register{query}", "PUT", '{"Name": "new", "Port": 1}') == (200, "")
    assert [(one.registration.definition.name, one.keeps_checks) for one in api.sent] == [("new", keeps_checks)]


@pytest.mark.parametrize(
    ("target", "body", "status", "text"),
    [
        ("service/register", "{", 400, "Request decode failed"),
        ("service/deregister/", "", 400, "The path must end with an ID"),
        ("service/maintenance/w1", "", 400, "Missing value for enable"),
        ("check/register", '{"TTL": "5s", "ServiceID": "x"}', 400, "Missing check name"),
        ("check/register", '{"Name": "c", "TTL": "5s", "ServiceID": "x"}', 500, 'ServiceID "x" does not exist'),
        ("check/update/c", '{"Status": "fine"}', 400, "Invalid check status: 'fine'"),
    ],
)
def test_an_invalid_write_is_logged_and_changes_nothing(api, target, body, status, text):
    answer = api.ask(f"/v1/agent/{target}", "PUT", body)
    assert (answer[0], answer[1].startswith(text), api.sent) == (status, True, [])
    (line,) = api.child.lines["WARN"]
    assert line.startswith(f"Rejected PUT /v1/agent/{target}")
    assert line.endswith(f"with status {status}: {answer[1]}")


@pytest.mark.parametrize(
    ("target", "error", "status"),
    [
        ("check/pass/c", "unknown check", 500),
        ("service/maintenance/x?enable=true", requests.UNKNOWN_INSTANCE, 404),
        ("service/deregister/x", requests.UNKNOWN_INSTANCE, 500),
        ("service/deregister/x", requests.NOT_STORED, 500),
        ("service/deregister/x", "it is held", 400),
    ],
)
def test_a_refusal_of_the_detector_has_the_status_that_consul_gives(api, target, error, status):
    api.detector.answer = lambda _request: (None, error)
    assert api.ask(f"/v1/agent/{target}", "PUT")[0] == status


@pytest.mark.parametrize(("answer", "title"), [(ABSENT, "Asking the members…"), (SERF, "All is well")])
def test_all_is_well_only_once_a_member_that_has_returned_was_asked(create, answer, title):
    api = create()
    for name in ("own", "dead"):
        api.add(name)
    api.detector.answer = lambda _request: ({"own": SERF, "near": SERF, "dead": answer}, "")
    api.get("/handlers")
    assert api.get("/overview")["verdict"]["title"] == title
