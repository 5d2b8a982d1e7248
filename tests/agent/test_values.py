"""Measure the key-value store with real agents: processes die, and other kinds of agents are in the cluster."""

import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from serfmp.client import Client, ClientError
from serfmp.doctor.orchestration import diagnose_values
from serfmp.model.stats import AgentStats
from serfmp.values.limits import VALUE_LIMIT
from tests.harness import eventually
from tests.harness.cluster import wait_alive
from tests.harness.commands import run_command

pytestmark = pytest.mark.integration

LARGE = bytes(range(256)) * (VALUE_LIMIT // 256)


def start(launch, tmp_path, node, *extra, **options):
    return launch.serfmp(node, extra=["-orchestration", f"-state-dir={tmp_path / 'state' / node}", *extra], **options)


def write(agent, key, value, wait_s=0.0):
    with Client(str(agent.options.rpc)) as client:
        return client.delete_value(key, wait_s=wait_s) if value is None else client.set_value(key, value, wait_s=wait_s)


def wait_values(agent, expected):
    def has_them():
        with Client(str(agent.options.rpc)) as client:
            return {entry.key: entry.value for entry in client.list_values()} == expected

    eventually(has_them, 60, f"{agent.node} has {sorted(expected)}", ignoring=(ClientError,))


@pytest.mark.smoke
def test_values_survive_the_death_of_each_process_and_of_the_agent(launch, tmp_path):
    agent, expected = start(launch, tmp_path, "a"), {}
    write(agent, "gone", b"1")
    write(agent, "gone", None)
    for role in "detector", "gossip", "rpc":
        expected[role] = LARGE
        write(agent, role, LARGE)
        (pid,) = agent.pids_by_role()[role]
        os.kill(pid, signal.SIGKILL)
        eventually(lambda role=role, pid=pid: set(agent.pids_by_role().get(role, ())) - {pid}, 60, f"a new {role}")
        wait_values(agent, expected)
    write(agent, "last", b"")
    agent.kill()
    with Client(str(start(launch, tmp_path, "a").options.rpc)) as client:
        assert {entry.key: entry.value for entry in client.list_values()} == expected | {"last": b""}


def test_a_node_that_was_away_gets_changes_and_revives_no_key(launch, tmp_path):
    key = "-encrypt=" + "A" * 43 + "="
    first = start(launch, tmp_path, "a", key)
    second = start(launch, tmp_path, "b", key, join=[first])
    wait_alive([first, second])
    assert not write(first, "old", b"1", wait_s=60).missing
    second.leave()
    second.wait_exit(60)
    write(first, "old", None)
    write(first, "new", LARGE)
    second = start(launch, tmp_path, "b", key)
    wait_values(second, {"old": b"1"})
    write(second, "apart", b"2")
    second.join(first)
    for agent in first, second:
        wait_values(agent, {"new": LARGE, "apart": b"2"})


@pytest.mark.interop
def test_agents_without_orchestration_log_nothing_about_values(launch, tmp_path):
    serf = launch.serf("serf", profile="lan")
    plain = launch.serfmp("plain", join=[serf], profile="lan")
    tagged = [start(launch, tmp_path, node, join=[serf], profile="lan") for node in "ab"]
    wait_alive([serf, plain, *tagged])
    for writer, value in zip(tagged * 2, (b"small", LARGE, None, b"again"), strict=True):
        assert not write(writer, "key", value, wait_s=60).missing
    wait_values(start(launch, tmp_path, "c", join=[plain], profile="lan"), {"key": b"again"})
    assert plain.members()["plain"].tags == {}
    for agent in serf, plain:
        # A busy host can cause other warnings, about late acks.
        assert re.findall(r".*(?:\[ERR|unknown type|\[WARN\] serf).*", agent.log()) == []


def test_no_interface_of_a_new_node_denies_a_key_before_its_join(launch, loopback, tmp_path):
    first, http, nobody = start(launch, tmp_path, "a"), loopback.endpoint(), loopback.endpoint()
    write(first, "deny", b"10.0.0.1")
    own = loopback.endpoint(loopback.address())  # only one of the seeds accepts writes before its join
    new = start(launch, tmp_path, "b", f"-retry-join={own}", f"-retry-join={nobody}", f"-http-addr={http}", bind=own)
    (tmp_path / "rules.j2").write_text("{{ values['deny'] | default('nobody') }}")
    render = "render", "-once", f"-template={tmp_path}/rules.j2:{tmp_path}/rules"
    write(new, "own", b"1")

    def status(path):
        with closing(HTTPConnection(str(http), timeout=60)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status

    def codes():
        commands = ("value", "get", "own"), ("value", "get", "other"), ("value", "list"), render
        with ThreadPoolExecutor() as pool:
            exits = [done.returncode for done in pool.map(lambda words: run_command(new, *words), commands)]
        return exits, [status(path) for path in ("/v1/kv/own", "/v1/kv/other", "/v1/kv/?keys", "/values")]

    eventually(lambda: status("/v1/kv/own") == 200, 60, "HTTP is served", ignoring=(OSError,))
    assert codes() == ([0, 2, 2, 3], [200, 503, 503, 503])
    assert not (tmp_path / "rules").exists()
    with Client(str(new.options.rpc)) as client:
        assert "has not joined" in str(list(diagnose_values(AgentStats(client.stats()))))
    new.join(first)
    wait_values(new, {"deny": b"10.0.0.1", "own": b"1"})
    assert codes() == ([0, 1, 0, 0], [200, 404, 200, 200])
    assert (tmp_path / "rules").read_text() == "10.0.0.1"
