"""`doctor` shows why a join fails, and names a service without a passing instance first."""

import json
import socket

import pytest

from serfmp.doctor import gossip
from serfmp.wire.crypto import Keyring
from serfmp.wire.packet import PacketFormat
from tests.harness import eventually
from tests.harness.addresses import Endpoint
from tests.harness.commands import run_command

pytestmark = pytest.mark.integration

KEY = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8="


def seeds_finding(agent):
    done = run_command(agent, "doctor", "-format=json")
    return done.returncode, next((row for row in json.loads(done.stdout)["findings"] if row["check"] == "seeds"), None)


def test_an_agent_that_is_alone_gets_the_fault_of_each_seed(launch, loopback):
    labeled, keyed = launch.serfmp("labeled", extra=["-label=blue"]), launch.serfmp("keyed", extra=[f"-encrypt={KEY}"])
    closed = loopback.endpoint()
    with socket.create_server((closed.host, 0)) as silent:
        faults = {
            str(labeled.bind): "probably a different label",
            str(keyed.bind): "key mismatch",
            str(closed): "connection refused",
            f"{closed.host}:{silent.getsockname()[1]}": "timed out",
            "empty..label": "not resolved",
        }
        code, finding = seeds_finding(launch.serfmp("one", extra=[f"-retry-join={seed}" for seed in faults]))
    assert (code, finding["status"]) == (1, "error")
    assert [seed for seed, fault in faults.items() if f"{seed}: {fault}" not in finding["seen"]] == [], finding
    endpoint = keyed.bind.host, keyed.bind.port
    assert (
        gossip.try_joins([endpoint], PacketFormat(Keyring([b"x" * 32])))[endpoint].kind is gossip.FailureKind.OTHER_KEY
    )


def test_two_agents_that_lack_the_key_of_their_seed_are_not_fine(launch):
    keyed, first = launch.serfmp("keyed", extra=[f"-encrypt={KEY}"]), launch.serfmp("one")
    code, finding = seeds_finding(launch.serfmp("two", join=[first], extra=[f"-retry-join={keyed.bind}"]))
    assert (code, finding["status"]) == (1, "error")


def test_the_own_address_is_no_seed_and_a_dead_seed_of_a_joined_agent_is_a_warning(launch, loopback, tmp_path):
    own, dead = loopback.endpoint(), loopback.endpoint()
    first = launch.serfmp("one", bind=own, extra=[f"-retry-join={own}"])
    assert seeds_finding(first) == (0, None)

    (tmp_path / "a.json").write_text(json.dumps({"bind": str(dead), "start_join": [str(own)]}))
    stopped = run_command(first, "doctor", "-rpc-addr=127.0.0.1:1", f"-config-file={tmp_path}/a.json").stdout
    assert "tried 1 seed by TCP: it answered" in stopped
    first.wait_statuses({"one": "alive"}, 60)

    second = launch.serfmp("two", extra=[f"-retry-join={own}", f"-retry-join={dead}"])
    second.wait_statuses({"one": "alive", "two": "alive"}, 60)
    _, finding = seeds_finding(second)
    assert (finding["status"], finding["seen"]) == ("warning", f"{dead}: connection refused")


def test_a_service_whose_members_have_left_is_an_error_where_it_is_rendered(launch, tmp_path):
    template = tmp_path / "web.j2"
    template.write_text("{{ services['web'] | length }}")
    handler = {"render": {"source": str(template), "destination": str(tmp_path / "web.conf")}}
    (tmp_path / "one.json").write_text(json.dumps({"event_handlers": [handler]}))
    one = launch.serfmp("one", extra=[f"-config-file={tmp_path}/one.json"])
    two = launch.serfmp("two", tags={"svc.web": "80"}, join=[one])
    one.wait_statuses({"one": "alive", "two": "alive"}, 60)
    run_command(two, "leave")
    one.wait_statuses({"one": "alive", "two": "left"}, 60)
    done = run_command(one, "doctor")
    first, *_, last = done.stdout.splitlines()
    assert (done.returncode, first.split()[:2]) == (1, ["error", "services"])
    assert first.endswith("web: no instance is passing; all of its members have left (two)")
    assert "force-leave -prune" in last
    template.write_text("{{ services['web-admin'] | length }}")
    done = run_command(one, "doctor")
    assert (done.returncode, "no instance is passing" in done.stdout) == (0, True)
    run_command(one, "force-leave", "-prune", "two")
    eventually(lambda: "is passing" not in run_command(one, "doctor").stdout, 60, "the doctor finds no outage")


def test_a_seed_without_a_port_is_joined_and_checked_at_the_bound_port(launch, loopback):
    seed = launch.serfmp("seed", profile="wan")
    bind = Endpoint(loopback.address(), seed.bind.port)
    advertise = f"-advertise={loopback.endpoint(bind.host)}"
    mapped = launch.serfmp("mapped", bind=bind, join=[seed.bind.host], extra=[advertise], profile="wan")
    eventually(lambda: "seed" in mapped.members(), 60, "the seed is joined")
    assert "refused" not in seeds_finding(mapped)[1]["seen"]


def test_the_verdict_on_an_agent_that_cannot_join_starts_with_the_seeds(launch, loopback, tmp_path):
    keyed = launch.serfmp("keyed", extra=[f"-encrypt={KEY}"])
    settings = {"bind": str(loopback.endpoint()), "rpc_addr": str(loopback.endpoint()), "start_join": [str(keyed.bind)]}
    (tmp_path / "a.json").write_text(json.dumps(settings))
    done = run_command(keyed, "doctor", f"-rpc-addr={settings['rpc_addr']}", f"-config-file={tmp_path}/a.json")
    assert done.stdout.endswith("Start with seeds: give both agents the same keyring file\n")
