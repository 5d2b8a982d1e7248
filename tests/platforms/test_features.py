"""One agent with every feature, in an encrypted cluster with the real serf."""

import json
import socket
from types import SimpleNamespace

import dns.message
import dns.query
import pytest

from tests.harness import UserRecord
from tests.harness.discovery import ask_dns, http_get
from tests.harness.files import lines
from tests.harness.systems import LIMIT_S, find_processes
from tests.platforms.sites import ask, configure, script, until, wait_status

pytestmark = [pytest.mark.integration, pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(900)]

TIMED_OUT = "'{}': time limit exceeded"

HANGING = {"hang-2": 2, "hang-10": 10, "hang-60": 60}
"""Handlers with their timeouts. On a busy machine, a short one ends the script before it has started its child."""

PYTHON_HANDLERS = """
import os, threading
from serfmp.handlers import query, user_event

calls = []

@query("count")
async def count(query):
    calls.append(query.payload)
    print("output is no response")
    return f"{query.text} {len(calls) > 1} {query.client.members()[0].status}"

@user_event("block", timeout="1s", grace="1s")
def block(event):
    threading.Event().wait(1000)

def check(check):
    return os.path.exists("healthy")
"""


@pytest.fixture(scope="module")
def cluster(shared_site, system):
    site, home = shared_site, shared_site.home("node")
    (home / "ops.py").write_text(PYTHON_HANDLERS)
    (home / "members.j2").write_text("{% for m in members | alive %}\n{{ m.name }} é\n{% endfor %}\n")
    found = SimpleNamespace(home=home, dns=site.endpoint(), http=site.endpoint(), metrics=site.endpoint())
    found.db = site.endpoint()
    patient = {"timeout": "60s", "rise": 1, "fall": 1}
    found.settings = {
        "orchestration": True,
        "state_dir": system.path(home / "state"),
        "dns_addr": str(found.dns),
        "http_addr": str(found.http),
        "metrics_addr": str(found.metrics),
        "log_file": "agent.log",
        "import_timeout": "120s",
        "tags": {"role": "web"},
        "handlers": ["ops.py"],
        "event_handlers": [
            "query:shell=echo one&& echo two",
            {"on": ["query:echo"], "run": script(system, "echo")},
            {"on": ["user"], "run": script(system, "record", "events")},
            {"on": ["member-join"], "run": script(system, "record", "joins")},
            {"on": ["value:app/"], "run": script(system, "record", "values")},
            *(
                {"name": name, "on": [f"user:{name}"], "run": script(system, "hang", "hangs"), "timeout": seconds}
                for name, seconds in HANGING.items()
            ),
            {"render": {"source": "members.j2", "destination": "by-handler.txt"}},
        ],
        "services": [
            {"name": "db", "port": found.db.port, "check": {"tcp": True, **patient}},
            {"name": "web", "port": found.http.port, "check": {"http": "/v1/agent/self", **patient}},
        ],
    }
    found.peer = site.serf("peer")
    found.node = site.serfmp(system, "node", found.settings, join=[found.peer])
    wait_status(found.peer, found.node, "alive")
    return found


def wait_record(path, **wanted):
    """Return the first run of `script.py record` with these variables."""

    def find():
        return next((run for run in map(json.loads, lines(path)) if wanted.items() <= run.items()), None)

    return until(find, f"a run with {wanted} in {path.name}", ignoring=(ValueError,))


def wait_tag(cluster, name, value):
    until(lambda: cluster.peer.members()["node"].tags.get(name) == value, f"the peer sees {name}={value}")


def reload(cluster, system, **changes):
    configure(cluster.home, cluster.settings | changes)
    system.ask(cluster.node, "reload")


def test_the_agent_joins_with_encryption_and_reports_the_member_to_a_handler(cluster):
    assert cluster.node.client().stats()["serf"]["encrypted"] == "true"
    wait_status(cluster.node, cluster.peer, "alive")
    until(lambda: "peer\\t127.0.0.1" in (cluster.home / "joins").read_text(), "the handler has the member")
    until(lambda: "EventMemberJoin: peer" in (cluster.home / "agent.log").read_text(), "the log file has the member")


def test_an_event_reaches_serf(cluster):
    stream = cluster.peer.stream("user:greeting")
    cluster.node.event("greeting", b"hello")
    stream.wait_for(lambda record: isinstance(record, UserRecord) and record.payload == b"hello", LIMIT_S, "the event")


def test_a_handler_gets_the_text_of_a_peer_unchanged(cluster):
    name, payload = 'é "a" & echo %OS% $HOME > injected', b"a\r\nb\x1a\x00\xff\n"
    cluster.node.event(name, payload)
    run = wait_record(cluster.home / "events", SERF_USER_EVENT=name)
    assert run["input"].encode("latin-1") == payload
    assert (run["SERF_EVENT"], run["SERF_SELF_NAME"], run["SERF_TAG_ROLE"]) == ("user", "node", "web")
    assert not (cluster.home / "injected").exists()


def test_handlers_respond_to_queries_of_serf(cluster):
    assert ask(cluster.peer, cluster.node, "echo", b"a\r\nb\x1a\xff\n") == b"a\r\nb\x1a\xff\n"
    assert ask(cluster.peer, cluster.node, "shell").split() == [b"one", b"two"]


def test_a_timeout_ends_a_script_with_its_children(cluster, system):
    for name in HANGING:
        cluster.node.event(name)
        cluster.node.wait_log(TIMED_OUT.format(name), LIMIT_S)
        if (cluster.home / "hangs").exists():
            break
    else:
        pytest.fail("the script has never started its child")
    until(lambda: not find_processes(cluster.node, "hangs"), "script and child have ended")
    assert "time limit" in system.ask(cluster.node, "handlers", name)


def test_a_python_handler_keeps_its_state_and_has_a_client(cluster):
    ask(cluster.peer, cluster.node, "count", b"first")
    assert ask(cluster.peer, cluster.node, "count", "é".encode()).decode() == "é True alive"


def test_a_timeout_ends_a_python_handler(cluster):
    cluster.node.event("block")
    cluster.node.wait_log(TIMED_OUT.format("block"), LIMIT_S)
    assert ask(cluster.peer, cluster.node, "count", b"again").startswith(b"again")


def test_a_reload_changes_tags_and_handlers(cluster, system):
    handlers = [*cluster.settings["event_handlers"], {"on": ["query:new"], "run": script(system, "echo")}]
    reload(cluster, system, tags={"role": "web", "version": "2"}, event_handlers=handlers)
    wait_tag(cluster, "version", "2")
    assert ask(cluster.peer, cluster.node, "new", b"here\n") == b"here\n"
    configure(cluster.home, {"tasg": {}})
    code, output = system.run("reload", agent=cluster.node)
    assert (code, "tasg" in output) == (1, True), output
    reload(cluster, system)


def test_a_tcp_check_follows_its_port(cluster):
    wait_tag(cluster, "svc.db", f"{cluster.db.port}:down")
    with socket.create_server((cluster.db.host, cluster.db.port)):
        wait_tag(cluster, "svc.db", f"{cluster.db.port}")
    wait_tag(cluster, "svc.db", f"{cluster.db.port}:down")


def test_checks_run_programs_and_python_functions(cluster, system):
    options = {"timeout": "60s", "rise": 1, "fall": 1}
    checks = {"program": {"run": script(system, "exists", "healthy")}, "function": {"python": "ops:check"}}
    added = [{"name": name, "port": 1, "check": check | options} for name, check in checks.items()]
    reload(cluster, system, services=cluster.settings["services"] + added)
    for name in checks:
        cluster.node.wait_log(f"Service '{name}' is failing", LIMIT_S)
    (cluster.home / "healthy").touch()
    for name in checks:
        wait_tag(cluster, f"svc.{name}", "1")
    reload(cluster, system)


def test_dns_answers_by_udp_and_tcp(cluster):
    wait_tag(cluster, "svc.web", f"{cluster.http.port}")
    expected = f"1 1 {cluster.http.port} node.node.serf."
    until(lambda: expected in ask_dns(cluster.dns, "web.service.serf", "SRV").to_text(), "the service in DNS")
    question = dns.message.make_query("node.node.serf", "A")
    assert str(dns.query.tcp(question, cluster.dns.host, LIMIT_S, cluster.dns.port).answer[0][0]) == "127.0.0.1"


def test_http_serves_members_the_page_and_metrics(cluster):
    # The peer knows the node before the node knows that it has joined. Until then, the answer is 503.
    nodes = until(lambda: http_get(cluster.http, "/v1/catalog/nodes").json(), "the catalog", ignoring=(AssertionError,))
    assert {node["Node"] for node in nodes} == {"node", "peer"}
    assert b"<html" in http_get(cluster.http, "/").body
    until(lambda: b"serfmp_" in http_get(cluster.metrics, "/metrics").body, "metrics")


def test_a_value_is_stored_and_runs_its_handler(cluster, system):
    (cluster.home / "value.bin").write_bytes(b"a\r\nb\n\x1a")
    system.ask(cluster.node, "value", "set", "app/bytes", "@value.bin")
    assert wait_record(cluster.home / "values", SERF_VALUE_KEY="app/bytes")["input"] == "a\r\nb\n\x1a"
    assert b"app/bytes" in (cluster.home / "state/values").read_bytes()


def test_render_writes_a_file_as_a_command_and_as_a_handler(cluster, system):
    expected = "node é\npeer é\n".encode()
    (cluster.home / "by-command.txt").write_text("old")
    template = f"{system.path(cluster.home / 'members.j2')}:{system.path(cluster.home / 'by-command.txt')}"
    system.ask(cluster.node, "render", "-once", f"-template={template}:echo done> reloaded")
    assert (cluster.home / "by-command.txt").read_bytes() == expected
    assert (cluster.home / "reloaded").exists()
    until(lambda: (cluster.home / "by-handler.txt").read_bytes() == expected, "the handler has written the file")


def test_doctor_reaches_the_peer_and_finds_the_failing_service(cluster, system):
    def has_findings():
        _, output = system.run("doctor", "-format=json", agent=cluster.node)
        return "peer" in output and "db" in output and json.loads(output)

    until(has_findings, "the findings")
