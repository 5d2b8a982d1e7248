"""Registered instances in the commands, templates, handlers, metrics and the monitor bus, with real agents."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from serfmp.cli.main import main
from serfmp.client import BusMonitor, Client
from serfmp.client.rollouts import RolloutOptions, Rollouts
from tests.client.test_bus_monitor import until
from tests.client.test_services import scrape
from tests.harness import eventually
from tests.harness.waiting import holds_throughout

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0
ALIVE = {"ttl": "1h", "initial": "passing"}

POOL = """\
{% for name, web in services.Web | passing | labeled('haproxy_name') %}
{{ name }} {{ web.address | host_port(web.port) }} {{ web.weight }} {{ web.meta.get('note', '') | json }}
{% endfor %}
{{ services.web | tagged('v2') | map(attribute='id') | join }}
"""


@pytest.fixture
def ask(capsys):
    def run(agent, *words):
        code = main([*words, f"-rpc-addr={agent.options.rpc}"])
        return code, "".join(capsys.readouterr())

    return run


@pytest.fixture
def start(launch, tmp_path):
    def run(name, join=(), **settings):
        settings |= {"registration": True, "state_dir": str(tmp_path / f"{name}-state")}
        (tmp_path / f"{name}.json").write_text(json.dumps(settings))
        return launch.serfmp(name, join=list(join), extra=[f"-config-file={tmp_path}/{name}.json"])

    return run


def await_states(client, expected):
    def states():
        return {one.id: one.state for one in client.services()}

    eventually(lambda: states() == expected, DEADLINE_S, f"valid states are {expected}")


def test_every_reader_on_another_node_has_the_instances_and_their_causes(start, ask, loopback, tmp_path):
    metrics, pool, lines = loopback.endpoint(loopback.address()), tmp_path / "pool", tmp_path / "lines"
    (tmp_path / "pool.j2").write_text(POOL)
    handlers = [
        {"on": ["service-change:web"], "run": f"cat >> {lines}"},
        {"on": ["service-change:web"], "render": {"source": str(tmp_path / "pool.j2"), "destination": str(pool)}},
    ]
    owner = start("a")
    reader = start("b", [owner], metrics_addr=str(metrics), event_handlers=handlers)
    first = {"name": "Web", "id": "w1", "port": 81, "tags": ["v1"], "meta": {"note": 'a"b'}, "check": ALIVE}
    with Client(str(owner.options.rpc)) as writer, Client(str(reader.options.rpc)) as client:
        writer.register_service(first)
        second = {"id": "w2", "port": 82, "address": "app.test", "weights": {"warning": 3}, "check": ALIVE}
        writer.register_service({"name": "web", **second})
        writer.register_service({"name": "web", "id": "w3", "port": 83, "check": {**ALIVE, "ttl": "100ms"}})
        writer.register_service({"name": "web", "id": "w4", "port": 84})
        writer.register_service({"name": "web", "id": "w5"})
        writer.heartbeat("w2", "warning", "secret")
        writer.begin_maintenance("w4", "new disk")
        await_states(client, {"w1": "passing", "w2": "warning", "w3": "failing", "w4": "draining", "w5": "passing"})

        header, *rows = ask(reader, "services", "WEB")[1].splitlines()
        assert header.split() == ["service", "node", "id", "address", "port", "state", "tags", "check"]
        assert rows[0].split() == ["web", "a", "w1", owner.bind.host, "81", "passing", "v1", "-"]
        assert rows[1].endswith("ttl: the application reports a warning")
        assert rows[2].endswith("ttl: no heartbeat for 0.1s")
        assert rows[3].endswith("in maintenance: new disk")
        assert ["secret" in ask(agent, "services")[1] for agent in (owner, reader)] == [True, False]
        listed = json.loads(ask(reader, "services", "-passing", "-format=json")[1])["services"]
        assert [(row["id"], row["meta"]) for row in listed] == [("w1", {"note": 'a"b'}), ("w2", {}), ("w5", {})]

        (shown,) = json.loads(ask(reader, "top", "-once", "-format=json")[1])["services"]
        assert [shown[state] for state in ("passing", "warning", "failing", "draining")] == [2, 1, 1, 1]
        assert 'serfmp_service_instances{service="web",state="warning"} 1' in scrape(metrics)
        findings = {
            row["check"]: row["seen"] for row in json.loads(ask(owner, "doctor", "-format=json")[1])["findings"]
        }
        assert "3 of 5 instances passing" in findings["services"]
        assert "no heartbeat for 0.1s" in findings["checks"]
        assert "new disk" in findings["maintenance"]

        expected = f'a-w1 {owner.bind.host}:81 1 "a\\"b"\na-w2 app.test:82 3 ""\n'
        eventually(lambda: pool.exists() and pool.read_text() == expected + "\n", DEADLINE_S, "the file is rendered")
        with BusMonitor(*client.bus(), topics=["service."]) as monitor:
            writer.register_service(first | {"tags": ["v2"]})
            change = until(monitor, lambda item: item.body["tags"] == ["v2"], "the change is published")[-1]
            assert (change.body["id"], change.body["state"]) == ("w1", "passing")
        eventually(lambda: pool.read_text() == expected + "w1\n", DEADLINE_S, "the other tag is rendered")
        eventually(lambda: '\tw1\t{"tags":["v2"]' in lines.read_text(), DEADLINE_S, "the handler has the other tag")

        assert "Drained Web on " in ask(owner, "drain", "-service=Web")[1]
        await_states(client, dict.fromkeys(["w1", "w2", "w3", "w4", "w5"], "draining"))
        assert "web (w4) is in maintenance: new disk" in ask(owner, "undrain", "-service=Web")[1]


def test_a_rollout_keeps_the_last_instance_and_waits_for_the_heartbeat_of_a_replacement(start):
    target = start("a", orchestration=True, event_handlers=["query:deploy=true"])
    other = start("b", [target], orchestration=True)
    options, is_checking = RolloutOptions(nodes=["a"], service="Web", drain=0.1), threading.Event()

    def on_progress(report):
        if report.nodes["a"].state == "checking":
            is_checking.set()

    with (
        ThreadPoolExecutor(1) as thread,
        Client(str(target.options.rpc)) as app,
        Client(str(other.options.rpc)) as client,
    ):
        app.register_service({"name": "web", "id": "old", "port": 81, "check": ALIVE})
        client.register_service({"name": "web", "id": "other", "port": 81, "check": {"ttl": "1h"}})
        await_states(client, {"old": "passing", "other": "failing"})
        rollouts = Rollouts(client, on_progress=on_progress)
        assert "last passing instance" in "".join(rollouts.check(rollouts.plan("deploy", options=options)))
        client.heartbeat("other", "warning")
        await_states(client, {"old": "passing", "other": "warning"})

        report = thread.submit(rollouts.run, rollouts.plan("deploy", options=options))
        assert is_checking.wait(DEADLINE_S)
        app.register_service({"name": "web", "id": "new", "port": 82, "check": ALIVE})
        app.heartbeat("old", "critical")
        holds_throughout(lambda: {one.state for one in app.services() if one.node == "a"} == {"draining"}, 1.5, "drain")
        app.heartbeat("new")
        assert report.result(DEADLINE_S).outcome == "ok"
        await_states(app, {"old": "failing", "new": "passing", "other": "warning"})


@pytest.mark.interop
def test_an_agent_that_lacks_a_record_does_not_say_that_there_is_no_instance(launch, ask):
    ours = launch.serfmp("a")
    serf = launch.serf("b", join=[ours])
    ours.wait_statuses({"a": "alive", "b": "alive"}, DEADLINE_S)
    with Client(str(ours.options.rpc)) as client:
        eventually(lambda: not client.service_report().doubt, DEADLINE_S, "the agent knows its cluster")
        serf.client().call("tags", {"Tags": {"svc-record": "0" * 16}})  # it never sends that record
        eventually(lambda: "instances of b" in client.service_report().doubt, DEADLINE_S, "the agent is in doubt")
    code, printed = ask(serf, "services", "web")
    assert code == 1
    assert "Cannot tell whether" in printed
    code, printed = ask(ours, "doctor")
    assert code == 1
    assert "large service records are sent over TCP" in printed
    assert "does not have the current instances of b" in ask(ours, "rollout", "deploy", "-drain=1s")[1]
