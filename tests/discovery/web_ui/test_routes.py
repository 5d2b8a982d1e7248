"""The files and the data of the web UI, from running agents. Each answer is checked against the OpenAPI file."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import jsonschema
import pytest

from serfmp.client import Client
from serfmp.config.settings import AgentConfig
from serfmp.discovery.http.access import Access
from serfmp.discovery.web_ui.rollout_routes import FOLLOWED_LIMIT, LISTED_LIMIT, PAUSE, select_listed
from serfmp.discovery.web_ui.routes import LOCAL_PERIOD
from serfmp.rollout.messages import RolloutTask
from serfmp.rollout.progress import RolloutStatus, RolloutSummary
from serfmp.system.user import user_at_host
from tests.harness import Launcher, LoopbackAllocator, eventually, processes
from tests.harness.agents import ROOT
from tests.harness.commands import SERFMP, run_command
from tests.harness.discovery import DEADLINE_S, Directory
from tests.harness.http_api import SPEC, follow, resolve
from tests.harness.rollouts import Fleet, finish

pytestmark = pytest.mark.integration

TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    path = tmp_path_factory.mktemp("page")
    check = {"run": r"printf '<b>\303\251\377'", "every": "200ms"}
    (path / "a.json").write_text(json.dumps({"services": [{"name": "web", "port": 80, "check": check}]}))
    with LoopbackAllocator() as loopback, Launcher(path, loopback) as launch:
        fleet = Fleet(launch, path / "fleet")
        directory = Directory(fleet.add, loopback, "web1", extra=[f"-config-file={path}/a.json"])
        fleet.add("web2")
        fleet.add("web3")
        fleet.wait_alive()
        yield directory, fleet


@pytest.fixture
def directory(cluster):
    return cluster[0]


@pytest.fixture
def fleet(cluster):
    return cluster[1]


def read(directory, path, is_expected=lambda _answer: True):
    """Return the first answer that is expected. All must have the documented form."""
    route = re.sub("(?<=/rollouts/).*", "{name}", path.partition("?")[0])
    schema = resolve(SPEC["paths"][route]["get"]["responses"]["200"]["content"]["application/json"]["schema"])

    def attempt():
        reply = directory.get(path)
        if reply.status in {202, 503}:
            return None
        jsonschema.validate(answer := reply.json(), schema)
        return is_expected(answer) and answer

    return eventually(attempt, DEADLINE_S, f"the answer of {path}", interval_s=0.2)


@pytest.mark.smoke
def test_the_files_need_no_token_and_the_data_do(launch, loopback, tmp_path):
    (tmp_path / "a.json").write_text('{"rpc_auth": "secret"}')
    directory = Directory(launch.serfmp, loopback, "a", extra=[f"-config-file={tmp_path}/a.json"])
    files = list((ROOT / "serfmp/discovery/web_ui/static").iterdir())
    assert "index.html" in [file.name for file in files]
    for file in files:
        reply = directory.get("/" if file.name == "index.html" else f"/static/{file.name}")
        assert (reply.status, reply.headers.get_content_type()) == (200, TYPES[file.suffix])
        assert reply.body == file.read_bytes()
        assert reply.headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self'; ")
    assert read(directory, "/page") == {"needs_token": True}
    others = [*SPEC["paths"].keys() - {"/page"}, "/static/", "/static/../process.py", "/members?token=secret"]
    assert {directory.get(path).status for path in others} == {401}
    get = partial(directory.get, headers={"Authorization": "Bearer secret"})
    assert get("/static/../process.py").status == 404
    assert get("/checks").json()["checks"] == []
    for reply in map(get, ("/values", "/rollouts", "/rollouts/5f0c2a9e")):
        assert (reply.status, b"-orchestration" in reply.body) == (400, True)


def test_without_a_token_the_page_is_not_served_under_a_foreign_name(directory):
    assert read(directory, "/page") == {"needs_token": False}
    assert directory.get("/page", {"Host": "a.example"}).status == 403


def test_each_living_member_has_a_round_trip_and_a_coordinate(directory, fleet):
    seconds = read(directory, "/round-trips", lambda answer: answer["round_trips"].keys() == fleet.agents.keys())
    assert [node for node, one in seconds["round_trips"].items() if one == 0] == ["web1"]
    answer = read(directory, "/coordinates", lambda answer: len(answer["coordinates"]) == answer["total"])
    assert [(row["node"], len(row["vector"])) for row in answer["coordinates"]] == [(n, 8) for n in fleet.agents]


def test_an_agent_without_coordinates_has_none(launch, loopback, tmp_path):
    (tmp_path / "a.json").write_text('{"disable_coordinates": true}')
    directory = Directory(launch.serfmp, loopback, "a", extra=[f"-config-file={tmp_path}/a.json"])
    assert read(directory, "/coordinates")["coordinates"] == []


def test_checks_have_their_output_or_the_reason_why_not(directory):
    answer = read(directory, "/checks", lambda answer: any(check["at"] for check in answer["checks"]))
    assert answer["checks"][0]["output"].startswith("<b>é")
    with processes.stopped(*directory.agent.pids_by_role()["worker"]):
        assert "worker-0" in read(directory, "/checks", lambda answer: not answer["checks"])["error"]
    assert read(directory, "/checks", lambda answer: answer["checks"])["error"] == ""


def test_a_request_gets_202_or_the_previous_answer_while_the_detector_is_silent(launch, loopback):
    directory = Directory(launch.serfmp, loopback, "a")
    previous = read(directory, "/why")
    eventually(lambda: time.time() > previous["at"] + LOCAL_PERIOD, DEADLINE_S, "the answer is not fresh")
    with processes.stopped(*directory.agent.pids_by_role()["detector"]):
        with ThreadPoolExecutor() as pool:
            first, again = pool.map(directory.get, ("/coordinates", "/why"))
        assert (first.status, first.headers["Retry-After"], again.json()) == (202, "1", previous)
    assert read(directory, "/coordinates")["total"] == 1


def test_values_have_their_writer_and_size(directory, fleet):
    with Client(str(fleet.agents["web2"].options.rpc)) as client:
        client.set_value("gone", b"x")
        client.delete_value("gone")
        version = client.set_value("app/color", b"green").version
        for key, value in {"binary": b"\xff", "fits": b"x" * 128, "long": "€".encode() * 99 + b"End"}.items():
            client.set_value(key, value)
    first = {
        "key": "app/color",
        "version": version,
        "writer": "web2",
        "size": 5,
        "by": user_at_host(),
        "value": "green",
        "preview": "green",
    }
    contents = ["green", None, "x" * 128, None]
    answer = read(directory, "/values", lambda answer: [row["value"] for row in answer["values"]] == contents)
    assert answer["values"][0] == first | {"encoding": "utf-8"}
    assert [row["preview"] for row in answer["values"][1:]] == [None, "x" * 128, "€" * 85 + "…"]
    assert [row["key"] for row in read(directory, "/values?q=end+web2")["values"]] == ["long"]


def test_the_timeline_and_why_tell_of_a_member_that_is_killed(launch, loopback):
    directory = Directory(launch.serfmp, loopback, "a")
    schemas = resolve(SPEC["paths"]["/events"]["get"]["responses"]["200"]["content"]["text/event-stream"]["x-events"])
    with follow(directory) as events:
        assert next(events)[1]["timeline"] == []
        entries = (data for kind, data in events if kind == "timeline")
        other = launch.serfmp("b/<i>&", join=[directory.agent])
        seen = [next(entries)]
        other.set_tags({"svc.web": "80:down"})
        seen.append(next(entries))
        other.kill()
        seen.append(next(entries))
        with follow(directory) as earlier:
            assert next(earlier)[1]["timeline"] == seen
        directory.agent.event("<deploy>\n", b"private")
        seen.append(next(entries))
    assert [(one["kind"], one["node"], one["name"], one["state"]) for one in seen] == [
        ("join", "b/<i>&", "", ""),
        ("service", "b/<i>&", "web", "failing"),
        ("failed", "b/<i>&", "", ""),
        ("event", "", "<deploy>\n", ""),
    ]
    with follow(directory) as later:
        _, snapshot = next(later)
    jsonschema.validate(snapshot, schemas["snapshot"])
    assert seen[-1]["detail"] == "private"
    assert (snapshot["timeline"], snapshot["orchestration"]) == (seen, False)
    why = read(directory, "/why?node=b%2F%3Ci%3E%26")
    first, *lines = run_command(directory.agent, "why", "b/<i>&", program=SERFMP).stdout.splitlines()
    assert first == f"b/<i>& is {why['status']}: {why['cause']}."
    assert why["entries"]
    assert [entry["text"] for entry in why["entries"]] == [line.partition("  ")[2] for line in lines][
        : len(why["entries"])
    ]
    assert read(directory, "/why?node=%ff")["status"] == "none"
    assert read(directory, "/why")["node"] == "a"


def test_more_user_events_than_the_window_of_the_detector_reach_the_timeline(launch, loopback):
    directory = Directory(launch.serfmp, loopback, "a")
    with follow(directory) as events:
        next(events)
        for number in range(1100):
            directory.agent.event(str(number))
        assert [next(events)[1]["name"] for _ in range(1100)] == list(map(str, range(1100)))


@pytest.mark.smoke
def test_a_rollout_is_shown_while_it_runs_when_it_has_stopped_and_at_its_end(directory, fleet):
    def wait_for(status, states):
        def list_newest(answer):
            return [(one["status"], one["counts"]) for one in answer["rollouts"][:1]]

        return read(directory, "/rollouts", lambda answer: list_newest(answer) == [(status, states)])["rollouts"][0]

    def wait_nodes(*states):
        def is_expected(answer):
            return [(one["node"], one["state"]) for one in answer["nodes"]] == list(
                zip(fleet.agents, states, strict=True)
            )

        return read(directory, f"/rollouts/{rollout['id']}", is_expected)["nodes"]

    release = fleet.directory / "release"
    fleet.hook(
        "v2", f"[ $SERF_SELF_NAME = web1 ] || {{ until [ -e {release} ]; do sleep 0.1; done; echo no; exit 3; }}"
    )
    command = fleet.spawn("web2", "deploy", "v2")
    try:
        rollout = wait_for("running", {"ok": 1, "running": 1, "waiting": 1})
        assert (rollout["name"], rollout["payload"], rollout["origin"], rollout["size"]) == ("deploy", "v2", "web2", 3)
        assert rollout["states"] == {"ok": 1, "running": 1, "waiting": 1}
        wait_nodes("ok", "running", "waiting")
    finally:
        release.touch()
        finish(command)
    wait_for("stopped", {"ok": 1, "failed": 1, "waiting": 1})
    failed = wait_nodes("ok", "failed", "waiting")[1]
    assert (failed["code"], failed["detail"].endswith(": no")) == (3, True)
    assert fleet.run("web1", "-abort", rollout["id"]).returncode == 0
    wait_for("ended", {"ok": 1, "failed": 1, "skipped": 1})
    wait_nodes("ok", "failed", "skipped")
    assert fleet.run("web1", "deploy", "v3").returncode == 0
    assert wait_for("ok", {"ok": 3})["payload"] == "v3"


def test_a_rollout_stays_ok_when_one_of_its_nodes_dies(launch, loopback, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet")
    directory = Directory(fleet.add, loopback, "a")
    other = fleet.add("b")
    fleet.wait_alive()
    assert fleet.run("a", "deploy", "v1").returncode == 0
    (rollout,) = read(directory, "/rollouts")["rollouts"]
    assert rollout["status"] == "ok"
    other.kill()
    directory.agent.wait_statuses({"a": "alive", "b": "failed"}, DEADLINE_S)
    now = time.time()
    (later,) = read(directory, "/rollouts", lambda answer: answer["at"] > now)["rollouts"]
    assert (later["status"], later["counts"]) == ("ok", {"ok": 1, "unknown": 1})
    assert [one["state"] for one in read(directory, f"/rollouts/{rollout['id']}")["nodes"]] == ["ok", "unknown"]


def test_a_rollout_whose_only_node_is_restarting_is_not_called_stopped(launch, loopback, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet")
    directory = Directory(fleet.add, loopback, "a")
    fleet.add("b")
    fleet.wait_alive()
    fleet.block("v1")
    command = fleet.spawn("a", "deploy", "v1", "-node=b", "-restart")
    fleet.wait_begun("v1", "b")
    path = f"/rollouts/{read(directory, '/rollouts')['rollouts'][0]['id']}"
    assert read(directory, path)["rollout"]["status"] == "running"
    fleet.agents["b"].kill()
    answer = read(directory, path, lambda answer: answer.get("rollout", {}).get("status") != "running")
    assert "responding" in answer["error"]
    assert (answer["rollout"]["status"], answer["rollout"]["payload"], answer["advice"]) == ("unknown", "v1", [])
    fleet.restart("b")
    assert finish(command).returncode == 0


def test_an_unfinished_rollout_stays_in_the_list():
    task = RolloutTask("00000000", "deploy", b"", 1, 0, 0, False, 0, "a", 1)
    old = [RolloutSummary(task, {}, (), status) for status in RolloutStatus]
    newer = [RolloutSummary(task, {}, (), RolloutStatus.OK)] * LISTED_LIMIT
    assert [one.status for one in select_listed(old + newer)[LISTED_LIMIT:]] == ["stopped", "paused", "running"]


@pytest.mark.parametrize(
    ("settings", "is_shown"),
    [
        ({}, True),
        ({"rpc_addr": "unix:/run/private/rpc"}, False),
        ({"rpc_tls_ca": "ca.pem"}, False),
        ({"rpc_tls_ca": "ca.pem", "read_token": "secret"}, True),
        ({"rpc_addr": "unix:/run/private/rpc", "rpc_auth": "secret"}, True),
    ],
)
def test_payloads_are_hidden_from_http_clients_that_rpc_would_not_admit(settings, is_shown):
    config = AgentConfig("n", http_addr="127.0.0.1:8500", **settings)
    assert Access(config, print, checks_host=True).shows_payloads == is_shown


def test_requests_share_the_queries_for_rollouts_and_none_is_sent_without_one(directory):
    def count_queries():
        """Wait for longer than the pause, because the statistics are up to a second old."""
        later = time.time() + PAUSE
        read(directory, "/round-trips", lambda answer: answer["at"] > later)
        with Client(str(directory.agent.options.rpc)) as client:
            return int(client.stats()["serf"]["query_time"])

    def collect(_number):
        return read(directory, "/rollouts")["at"]

    before, began, times = count_queries(), time.monotonic(), set()
    with ThreadPoolExecutor(10) as pool:
        eventually(lambda: times.update(pool.map(collect, range(10))) or len(times) > 2, DEADLINE_S, "two refreshes")
    seconds, after = time.monotonic() - began, count_queries()
    assert 2 <= after - before <= 1 + seconds  # a lost one is repeated after a second
    assert count_queries() == after


def test_an_unknown_rollout_has_an_error_and_displaces_others_in_time(directory):
    for number in range(FOLLOWED_LIMIT + 1):
        answer = read(directory, f"/rollouts/{number:08}")
        assert (answer["nodes"], "No node has a record" in answer["error"]) == ([], True)
