"""`services`, `drain` and `undrain` beside real agents, and services in `top`, `doctor` and the completion."""

import json
import socket

import pytest

from serfmp.cli.commands.completion import suggest
from serfmp.cli.main import main
from serfmp.text.quoting import shell_line
from tests.harness import eventually

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0


@pytest.fixture
def ask(capsys):
    """Return a function that runs a command beside an agent, and returns exit code, stdout and stderr."""

    def run(agent, *words):
        code = main([*words, f"-rpc-addr={agent.options.rpc}"])
        return code, *capsys.readouterr()

    return run


def listed(ask, agent, *words):
    return json.loads(ask(agent, "services", *words, "-format=json")[1])["services"]


def wait_for_states(ask, agent, expected):
    def states():
        return {f"{row['service']} {row['node']}": row["state"] for row in listed(ask, agent)}

    eventually(lambda: states() == expected, DEADLINE_S, f"valid states are {expected}")


@pytest.fixture
def one(launch, ask, tmp_path):
    """Start an agent whose service web passes, and whose service db fails with output."""
    failing = {"run": ["sh", "-c", r"printf 'no \033[2Jdisk'; exit 3"], "every": "100ms"}
    services = [{"name": "web", "port": 80}, {"name": "db", "port": 5432, "check": failing}]
    (tmp_path / "one.json").write_text(json.dumps({"services": services}))
    agent = launch.serfmp("one", extra=[f"-config-file={tmp_path}/one.json", "-standalone"])
    wait_for_states(ask, agent, {"db one": "failing", "web one": "passing"})
    eventually(lambda: "times in a row" in ask(agent, "services")[1], DEADLINE_S, "the check has failed twice")
    return agent


@pytest.mark.smoke
def test_instances_are_listed_with_the_results_of_local_checks(launch, one, ask):
    other = launch.serfmp("a|b", tags={"svc.web": "81"}, join=[one])
    wait_for_states(ask, one, {"db one": "failing", "web a|b": "passing", "web one": "passing"})
    code, out, errors = ask(one, "services")
    lines = out.splitlines()
    assert (code, errors) == (0, "")
    assert lines[0].split() == ["service", "node", "address", "port", "state", "check"]
    assert lines[1].split()[:6] == ["db", "one", one.bind.host, "5432", "failing", "run"]
    assert ": exit status 3 (" in lines[1]
    assert lines[2].split() == ["web", "a¦b", other.bind.host, "81", "passing", "-"]
    assert lines[-1] == r"    no \x1b[2Jdisk"
    assert listed(ask, one, "db")[0]["check"]["output"] == "no \x1b[2Jdisk"
    assert [row["check"] and row["check"]["error"] for row in listed(ask, other)] == ["exit status 3", None, None]
    assert [row["service"] for row in listed(ask, one, "-passing")] == ["web", "web"]
    nearest, _ = listed(ask, one, "web", "-near")
    assert (nearest["node"], nearest["rtt"]) == ("one", 0.0)
    assert ask(one, "services", "web", "-format=csv")[1].splitlines()[2] == f"web,one,{one.bind.host},80,passing,"
    offered = suggest(["services", f"-rpc-addr={one.options.rpc}"], "", can_list_files=True)
    assert [item.value for item in offered][-2:] == ["db", "web"]  # after the operations


def test_the_table_leaves_out_a_script_of_several_lines(launch, tmp_path, ask):
    (tmp_path / "web.json").write_text(
        json.dumps({"services": [{"name": "web", "port": 80, "check": {"run": ":\ntrue"}}]})
    )
    agent = launch.serfmp("a", extra=[f"-config-file={tmp_path}/web.json"])
    wait_for_states(ask, agent, {"web a": "passing"})
    assert ask(agent, "services")[1].splitlines()[1].endswith(" run: ok")
    assert ":\ntrue" in listed(ask, agent)[0]["check"]["check"]


def test_a_name_without_instances_is_an_error_on_stderr(one, ask):
    hint = f"Try: serfmp services web -rpc-addr={one.options.rpc}\n"
    assert ask(one, "services", "webb") == (1, "", f"No member offers the service webb (did you mean web?)\n{hint}")
    code, out, errors = ask(one, "services", "db", "-passing", "-format=json")
    assert (code, json.loads(out)) == (1, {"services": []})
    assert errors.startswith("No instance of db is passing")
    for name, error in (("web/1", "invalid service name 'web/1'"), ("", "is empty")):
        code, out, errors = ask(one, "services", name)
        assert (code, out, error in errors) == (1, "", True), errors


@pytest.mark.smoke
def test_a_drain_shows_in_services_top_and_doctor_until_it_ends(one, ask):
    code, out, errors = ask(one, "drain", "-reason", "new disk")
    undo = shell_line("serfmp", "undrain", f"-rpc-addr={one.options.rpc}")
    assert (code, out) == (0, f"Drained one (services: db, web). To undo this, run {undo}.\n")
    assert "the drain will not survive an agent restart" in errors
    assert [(row["state"], row["drain"]) for row in listed(ask, one)] == [("draining", "drained: new disk")] * 2
    view = ask(one, "top", "-once")[1]
    assert "drained: new disk" in view.partition("Members")[0]
    assert ["db", "0", "0", "1", "0", "exit", "status", "3"] in [line.split()[:8] for line in view.splitlines()]
    assert "service web on one is draining" in view
    findings = {row["check"]: row for row in json.loads(ask(one, "doctor", "-format=json")[1])["findings"]}
    assert findings["drain"]["seen"].startswith("drained: new disk (since 20")
    assert findings["services"]["seen"] == "db: no instance is passing; web: no instance is passing"
    assert "exit status 3" in findings["checks"]["seen"]
    assert ask(one, "undrain") == (0, "Undrained one; db is failing, web is passing\n", "")
    assert ask(one, "undrain")[1].startswith("one was not drained")


def test_near_works_without_coordinates(launch, ask, tmp_path):
    (tmp_path / "a.json").write_text('{"disable_coordinates": true}')
    agent = launch.serfmp("b", tags={"svc.web": "80"}, extra=[f"-config-file={tmp_path}/a.json"])
    launch.serfmp("a", tags={"svc.web": "80"}, join=[agent])
    wait_for_states(ask, agent, {"web a": "passing", "web b": "passing"})
    assert [(row["node"], row["rtt"]) for row in listed(ask, agent, "-near")] == [("b", 0.0), ("a", None)]


@pytest.mark.interop
def test_an_agent_of_serf_lists_services_but_cannot_be_drained(launch, ask):
    agent = launch.serf("old", tags={"svc.web": "80", "svc.db": "5432:down"})
    wait_for_states(ask, agent, {"db old": "failing", "web old": "passing"})
    assert "[ERR]" not in agent.log()
    code, out, errors = ask(agent, "drain")
    assert (code, out, "only available in serfmp agents" in errors) == (1, "", True), errors


def test_top_and_doctor_show_the_servers_for_dns_and_http(launch, ask, tmp_path):
    (tmp_path / "a.json").write_text('{"rpc_auth": "sekrit"}')
    host = launch.options("unused").bind.host
    with socket.create_server((host, 0)) as service:
        flags = [f"-dns-addr={host}:0", f"-http-addr={host}:0", f"-config-file={tmp_path}/a.json"]
        agent = launch.serfmp("one", tags={"svc.Bad": "1", "svc.web": str(service.getsockname()[1])}, extra=flags)

        def findings():
            rows = json.loads(ask(agent, "doctor", "-format=json", "-rpc-auth=sekrit")[1])["findings"]
            return {row["check"]: (row["status"], row["seen"]) for row in rows}

        eventually(lambda: findings()["dns"] == ("ok", "it responds"), DEADLINE_S, "DNS answers")
        found = findings()
        view = json.loads(ask(agent, "top", "-format=json", "-rpc-auth=sekrit")[1])
    assert found["http"] == ("ok", "it responds")
    assert found["services"] == ("ok", "1 service; 1 of 1 instance passing")
    assert found["service tags"][1].startswith("svc.Bad of one: a service name must be")
    assert "discovery" in {row["name"] for row in view["processes"]} & view["lateness_ms"].keys()
    assert [(row["name"], row["passing"]) for row in view["services"]] == [("web", 1)]
