"""A node in a rollout: drain, health gate, reboot, and faults of its processes and its disk."""

import json
import math
import re
import signal

import pytest

from serfmp.client import Client
from serfmp.client.rollouts import RolloutOptions, Rollouts
from serfmp.model.events import QueryReceived
from serfmp.model.owned_tags import ROLLOUT_QUERY
from serfmp.process.state_files import write_state
from serfmp.rollout.messages import ListRuns, Reply, decode, encode
from serfmp.rollout.node.run_store import StoredRun
from tests.events.stage import stage_config
from tests.harness.disks import small_disk
from tests.harness.read_faults import fail_opens
from tests.harness.rollouts import Fleet, finish, kill_workers, states
from tests.harness.waiting import eventually

pytestmark = pytest.mark.integration


@pytest.fixture
def fleet(launch, tmp_path):
    return Fleet(launch, tmp_path / "fleet")


def connect(agent):
    return Client(str(agent.options.rpc))


def roll(agent, payload, **options):
    with connect(agent) as client:
        rollouts = Rollouts(client)
        return rollouts.run(rollouts.plan("deploy", payload, RolloutOptions(**options)))


def test_only_a_node_whose_checks_pass_after_the_run_is_undrained(fleet, tmp_path):
    healthy = tmp_path / "healthy"
    healthy.touch()
    # Its tag stays passing for 100 failures: only the gate can notice a broken release.
    check = {"run": ["test", "-e", str(healthy)], "every": "100ms", "fall": 100}
    (tmp_path / "web.json").write_text(json.dumps({"services": [{"name": "web", "port": 80, "check": check}]}))
    agent = fleet.add("a", extra=[f"-config-file={tmp_path}/web.json"])
    fleet.hook("broken", f"rm {healthy}")
    fleet.hook("good", f"touch {healthy}")

    broken = roll(agent, b"broken", drain=0.1, gate=0.5).nodes["a"]
    assert (broken.state, broken.code, broken.detail) == ("unhealthy", 0, "web: exit status 1")
    assert agent.members()["a"].tags["drain"] == "1"

    assert roll(agent, b"good").outcome == "ok"
    eventually(lambda: agent.members()["a"].tags == {"serfmp": "1", "svc.web": "80"}, 60, "the service is back")

    with connect(agent) as client:
        client.drain("repair")
    assert roll(agent, b"good", drain=0.1).outcome == "ok"
    assert agent.members()["a"].tags["drain"] == "1", "a rollout has ended the drain of the operator"


@pytest.mark.parametrize("victim", ["worker", "agent", "shutdown"])
def test_a_run_that_is_cut_short_is_interrupted_and_never_repeated(fleet, victim):
    agent = fleet.add("a")
    fleet.add("b")
    fleet.wait_alive()
    fleet.block("v1", "a")
    command = fleet.spawn("b", "deploy", "v1", "-format=json")
    fleet.wait_begun("v1", "a")
    if victim == "worker":
        kill_workers(agent)
    else:
        if victim == "shutdown":
            agent.signal(signal.SIGTERM)
            agent.wait_exit(60)
        fleet.restart("a")
    done = finish(command)
    assert (done.returncode, states(done)) == (1, {"a": "interrupted", "b": "waiting"})
    assert fleet.begun("v1") == ["a"]


def test_a_damaged_record_never_lets_a_node_run_again(fleet):
    fleet.add("a")
    other = fleet.add("b")
    fleet.wait_alive()
    fleet.hook("v1", "[ $SERF_SELF_NAME = b ]|| exit 1")
    rollout = roll(other, b"v1").plan.task.id
    path = fleet.state_dir("a") / f"rollout-{rollout}"
    path.write_bytes(path.read_bytes()[:-1])
    fleet.restart("a").wait_log("is corrupt", 30)
    eventually(path.exists, 30, "a record replaces the damaged one")
    fleet.restart("a")
    fleet.wait_alive()
    with connect(other) as client:
        refused = Rollouts(client).resume(rollout)
        assert refused.outcome == "refused"
        assert refused.problems == ("a has lost its record of this rollout, and may already have run the handler",)
        assert Rollouts(client).resume(rollout, skip=["a"]).counts == {"ok": 1, "unknown": 1}
    assert fleet.begun("v1") == ["a", "b"]


@pytest.mark.root
def test_nothing_runs_on_a_full_disk_and_the_end_of_a_run_is_recorded_when_there_is_room(fleet):
    with small_disk() as disk:
        agent = fleet.add("a", extra=[f"-state-dir={disk.path}/state"])
        disk.fill()
        refused = roll(agent, b"v1")
        assert (refused.outcome, fleet.begun("v1")) == ("refused", [])
        assert "no space left on device" in refused.problems[0]
        disk.free()
        release = fleet.block("v2")
        command = fleet.spawn("a", "deploy", "v2", "-force")
        fleet.wait_begun("v2", "a")
        disk.fill()
        release.touch()
        assert re.match(
            "Warning: a is ok, but cannot write its rollout record: .*no space left", command.stderr.readline()
        )
        disk.free()
        assert finish(command).returncode == 0
        agent.close()


@pytest.mark.linux
@pytest.mark.root
def test_a_reboot_succeeds_only_with_a_new_boot_id(fleet, tmp_path):
    def booted(name):
        (tmp_path / name).write_text(f"{name}\n")
        mount = f'mount --bind {tmp_path / name} /proc/sys/kernel/random/boot_id && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", mount, "sh"]

    agent = fleet.add("a", prefix=booted("first"))
    fleet.add("b")
    fleet.wait_alive()
    status = roll(agent, b"v1", nodes=["a"], reboot=True, gate=0.2).nodes["a"]
    assert (status.state, status.detail) == ("unhealthy", "the host has not rebooted")
    fleet.block("v2")
    command = fleet.spawn("b", "deploy", "v2", "-node=a", "-reboot", "-drain=10ms")
    fleet.wait_begun("v2", "a")
    agent = fleet.restart("a", prefix=booted("second"))
    assert finish(command).returncode == 0
    assert "drain" not in agent.members()["a"].tags


def test_an_agent_without_handlers_answers_also_invalid_requests(fleet):
    agent = fleet.add("a", handlers=[])
    assert roll(agent, b"").problems == ("a has no handler for rollout:deploy (available: none; see -event-handler)",)
    with connect(agent) as client:
        answer = client.query(ROLLOUT_QUERY, b"\x92\xa5start\x07", timeout_s=60).next_answer(60)
    assert decode(answer.payload, Reply).error.startswith("received an invalid rollout message")


def test_without_orchestration_all_commands_name_the_setting(fleet):
    fleet.add("a", "untagged")
    done = fleet.run("a", "deploy", "v1", "-force")
    assert (done.returncode, fleet.begun("v1")) == (2, [])
    assert "requires orchestration" in done.stderr
    assert "start the agents with -orchestration" in fleet.run("a", "-list").stderr


def test_records_are_loaded_without_a_request_once_the_disk_works_again(stage, tmp_path, monkeypatch):
    def ask():
        count, number = len(replies()), len(on.events) + 1
        on.publish(QueryReceived(number, number, number, ROLLOUT_QUERY, encode(ListRuns()), "b", math.inf))
        on.until(lambda: len(replies()) > count, "it has responded")
        return replies()[-1]

    def replies():
        return [decode(fields[2], Reply) for kind, fields in on.requests if kind == "respond"]

    write_state(f"{tmp_path}/rollout-0000000a", 1, encode(StoredRun("0000000a", is_lost=True)))
    (fault := tmp_path / "fault").touch()
    fail_opens(monkeypatch, "rollout-0000000a", fault.exists)
    on = stage(stage_config("rollout:deploy=true", orchestration=True, state_dir=str(tmp_path), workers=1))
    assert "input/output error" in ask().error
    fault.unlink()
    on.until(lambda: on.logged("rollout-0000000a is readable again"), "the records are loaded")
    assert not ask().error
