"""The doctor's findings about DNS, HTTP, values, rollouts and the state directory."""

import json
import socket

import pytest

from serfmp.cli.main import main
from serfmp.doctor import discovery
from serfmp.doctor.cluster import Subject
from serfmp.doctor.orchestration import diagnose_state_dir, diagnose_values
from serfmp.doctor.services import diagnose_services
from serfmp.model.stats import AgentStats
from tests.harness.commands import run_command

STATS = {"values": "3", "values_bytes": "10", "values_refused": "0", "values_digest": "00000000000000ff"}


@pytest.mark.parametrize(
    ("change", "status", "seen"),
    [
        ({}, "ok", "10 of 4194304 bytes; agents that are in sync report the digest 00000000000000ff"),
        ({"values": "4000"}, "warning", "4000 of 4096 keys"),
        ({"values_bytes": "4000000"}, "warning", "4000000 of 4194304 bytes"),
        ({"values_refused": "2"}, "warning", "rejected 2 entries from other members"),
        ({"values_error": "cannot write"}, "error", "cannot write"),
    ],
)
def test_values_near_a_limit_refused_or_not_saved_are_reported(change, status, seen):
    (finding,) = diagnose_values(AgentStats({"serf": STATS | change}))
    assert (finding.status.value, seen in finding.seen) == (status, True), finding


@pytest.mark.parametrize(
    ("change", "is_advised"),
    [({"failed": "0"}, False), ({"doubt_kind": "joining"}, False), ({"failed": "1"}, True), ({"unreached": "b"}, True)],
)
def test_force_leave_is_advised_only_if_it_would_remove_a_member(change, is_advised):
    stats = AgentStats({"serf": STATS | {"values_doubt": "not synced"} | change})
    services = diagnose_services([], [], "not joined", own="a", has_lost=stats.has_lost_members)
    assert ["force-leave" in finding.advice for finding in (*diagnose_values(stats), *services)] == [is_advised] * 2


def test_faults_of_the_state_directory_are_reported(tmp_path):
    def check(path):
        (finding,) = diagnose_state_dir(str(path))
        return f"{finding.status.value}: {finding.seen}"

    state = tmp_path / "state"
    assert check(state) == "ok: it does not exist yet; the agent will create it"
    state.mkdir(0o700)
    assert check(state).endswith("MiB free")
    (state / "values.damaged").touch()
    assert check(state) == "warning: values.damaged: a corrupt file that the agent set aside"
    assert check(state / "values.damaged" / "below") == f"error: {state}/values.damaged is not a directory"
    state.chmod(0o777)
    assert check(state) == f"error: '{state}' can be written by other users (mode 0777)"


def test_servers_that_refuse_connections_are_errors():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        assert discovery.diagnose_dns(address, "serf").seen == "UDP: connection refused; TCP: connection refused"
        assert discovery.diagnose_http(address, "").seen == "connection refused"


def test_the_servers_of_an_agent_on_another_host_are_not_asked():
    subject = Subject(None, (), False, {"dns_addr": "127.0.0.1:1", "dns_domain": "serf", "http_addr": "127.0.0.1:1"})
    findings = discovery.diagnose_discovery(subject, "tls://other.invalid:7373", "")
    assert [(finding.check, finding.status.value) for finding in findings] == [("dns", "skipped"), ("http", "skipped")]


@pytest.mark.integration
def test_addresses_in_use_are_warnings_of_check(launch, capsys):
    host = launch.options("unused").bind.host
    with socket.create_server((host, 0)) as used:
        address = f"{host}:{used.getsockname()[1]}"
        assert main(["agent", "-check", f"-bind={host}", f"-dns-addr={address}", f"-http-addr={address}"]) == 0
    out = capsys.readouterr().out
    for name in ("dns", "http"):
        assert f"Warning: {name} port: cannot listen on {address}: address already in use" in out


@pytest.mark.integration
@pytest.mark.smoke
def test_a_stopped_rollout_is_reported_until_it_is_aborted(launch, tmp_path):
    def start(name, *join):
        flags = ["-orchestration", f"-state-dir={tmp_path}/state-{name}"]
        return launch.serfmp(name, handlers=["query:deploy=exit 1"], extra=flags, join=join)

    agent = start("one")
    start("two", agent)
    agent.wait_statuses({"one": "alive", "two": "alive"}, 60)

    def findings():
        return {
            row["check"]: row for row in json.loads(run_command(agent, "doctor", "-format=json").stdout)["findings"]
        }

    assert run_command(agent, "rollout", "deploy").returncode == 1
    found = findings()
    assert [found[name]["status"] for name in ("rollouts", "values", "state directory")] == ["warning", "ok", "ok"]
    abort = found["rollouts"]["advice"].rpartition("serfmp ")[2]
    assert run_command(agent, *abort.split()).returncode == 0
    assert findings()["rollouts"]["status"] == "ok"
