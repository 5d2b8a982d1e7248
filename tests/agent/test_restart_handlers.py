"""What the handlers of a real agent get through a restart, a kill and a stop."""

import json
import os
import re
import shlex
import signal

import pytest

from serfmp.client import Client
from serfmp.events.handlers.backlog_marks import read_marks
from tests.agent.test_values import start as start_with_values
from tests.agent.test_values import write
from tests.events.stage import process_is_there
from tests.harness import eventually
from tests.harness.commands import run_command
from tests.harness.discovery import http_get
from tests.harness.disks import small_disk
from tests.harness.rollouts import Fleet, finish

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0
UNIT = {"SERFMP_RESTART_ON_SIGTERM": "1"}


class Host:
    """Starts agents with one name, address and snapshot. Their handler for `user:deploy` waits while `hold` exists."""

    def __init__(self, launch, directory, state=None):
        self._launch, self._directory, self._addresses, self._state = launch, directory, {}, state or directory
        self.hold = directory / "hold"
        self.hold.touch()
        wait = "while [ -e hold ]; do sleep 0.05; done"
        self.deploy = f"user:deploy=cd {directory}; v=$(cat); echo $v >> began; {wait}; echo $v >> done"

    def start(self, *handlers, extra=(), **options):
        extra = [f"-snapshot={self._state}/snapshot", *extra]
        agent = self._launch.serfmp("a", handlers=[self.deploy, *handlers], extra=extra, **self._addresses, **options)
        self._addresses = {"bind": agent.bind, "rpc": agent.options.rpc}
        return agent

    def read(self, name):
        path = self._directory / name
        return path.read_text().split() if path.exists() else []

    def wait_for(self, name, word):
        eventually(lambda: word in self.read(name), DEADLINE_S, f"{name} has {word}")


@pytest.fixture
def host(launch, tmp_path):
    return Host(launch, tmp_path)


def read_first_handler(agent):
    with Client(str(agent.options.rpc)) as client:
        return client.handlers()[0]


def stop(agent, number=signal.SIGTERM):
    agent.signal(number)
    return agent.wait_exit(DEADLINE_S)


@pytest.mark.smoke
def test_a_restart_finishes_the_running_deploy_and_then_runs_all_others_in_order(launch, host):
    peer = launch.serfmp("peer")
    old = host.start(join=[peer], env=UNIT)
    peer.wait_statuses({"a": "alive", "peer": "alive"}, DEADLINE_S)
    old.event("deploy", b"running")
    old.event("deploy", b"queued")
    host.wait_for("began", "running")
    old.signal(signal.SIGTERM)
    old.wait_log("before the restart", DEADLINE_S)
    old.event("deploy", b"meanwhile")
    host.hold.unlink()
    assert old.wait_exit(DEADLINE_S) == 75
    assert host.read("done") == ["running"]
    with Client(str(peer.options.rpc)) as client:
        eventually(lambda: client.stats()["serf"]["event_time"] == "4", DEADLINE_S, "the peer has all events")
    peer.event("deploy", b"missed")
    new = host.start(join=[peer], env=UNIT)
    host.wait_for("done", "missed")
    assert host.read("began") == host.read("done") == ["running", "queued", "meanwhile", "missed"]
    assert read_first_handler(new).state == "ok"


def test_a_rollout_that_arrives_during_the_wait_runs_on_the_next_agent(launch, host, tmp_path):
    fleet = Fleet(launch, tmp_path / "fleet")
    fleet.add("driver")
    old = fleet.add("a", env=UNIT, handlers=[host.deploy, f"rollout:deploy=cat >> {tmp_path}/released"])
    fleet.wait_alive()
    old.event("deploy", b"busy")
    host.wait_for("began", "busy")
    old.signal(signal.SIGTERM)
    old.wait_log("before the restart", DEADLINE_S)
    command = fleet.spawn("driver", "deploy", "v1", "-node=a")
    next(line for line in command.stdout if "a starting" in line)
    host.hold.unlink()
    old.wait_exit(DEADLINE_S)
    assert host.read("released") == []
    fleet.restart("a")
    assert (finish(command).returncode, host.read("released")) == (0, ["v1"])


def test_a_second_signal_ends_the_wait_and_the_stopped_deploy_has_failed(host):
    old = host.start(env=UNIT, extra=["-script-grace=0s"])
    old.event("deploy", b"v1")
    host.wait_for("began", "v1")
    old.signal(signal.SIGTERM)
    old.wait_log("before the restart", DEADLINE_S)
    eventually(lambda: old.signal(signal.SIGTERM) or "requesting serf shutdown" in old.log(), 10, "the wait ends")
    assert old.wait_exit(DEADLINE_S) == 75
    assert read_first_handler(host.start()).state == "failing"
    assert host.read("began") == ["v1"]


def test_an_event_that_is_being_coalesced_survives_a_stop(host, tmp_path):
    (tmp_path / "slow.json").write_text(json.dumps({"coalesce_period": "1m", "quiescent_period": "1m"}))
    old = host.start(extra=[f"-config-file={tmp_path}/slow.json"])
    old.event("deploy", b"v1", coalesce=True)
    stop(old)
    assert host.read("began") == []
    host.start()
    host.wait_for("began", "v1")


def test_an_edited_handler_stays_behind_its_queue_at_a_reload(launch, host, tmp_path):
    file = tmp_path / "agent.json"
    file.write_text(json.dumps({"event_handlers": [host.deploy, "user:other=true"]}))
    agent = launch.serfmp("a", extra=[f"-config-file={file}"])
    agent.event("deploy", b"v1")
    host.wait_for("began", "v1")
    # In this order, a new assignment would give each handler the other one's worker.
    file.write_text(json.dumps({"event_handlers": ["user:other=true; true", f"user:deploy=cat >> {tmp_path}/done"]}))
    assert run_command(agent, "reload").returncode == 0
    agent.event("deploy", b"v2")
    with Client(str(agent.options.rpc)) as client:
        eventually(lambda: any(row.queued for row in client.handlers()), DEADLINE_S, "v2 is queued")
    host.hold.unlink()
    host.wait_for("done", "v2")
    assert host.read("done") == ["v1", "v2"]


def test_handlers_learn_who_left_while_their_agent_was_down(launch, host, tmp_path):
    seed = launch.serfmp("seed")
    leaver = launch.serfmp("leaver", join=[seed])
    handler = f"member-leave=cut -f1 >> {tmp_path}/left"
    old = host.start(handler, join=[seed])
    old.wait_statuses(dict.fromkeys(("a", "seed", "leaver"), "alive"), DEADLINE_S)
    stop(old)
    leaver.leave()
    eventually(lambda: seed.statuses()["leaver"] == "left", DEADLINE_S, "the seed has seen the leave")
    host.start(handler, join=[seed])
    host.wait_for("left", "leaver")


def kill(agent):
    children = [pid for pids in agent.pids_by_role().values() for pid in pids]
    stop(agent, signal.SIGKILL)
    eventually(lambda: not any(map(process_is_there, children)), DEADLINE_S, "all processes have exited")


def wait_for_mark(directory, runs):
    def count_runs():
        return [mark.runs for mark in read_marks(f"{directory}/snapshot")]

    eventually(lambda: count_runs() == [runs], DEADLINE_S, f"the mark has {runs} runs")


@pytest.mark.long
@pytest.mark.parametrize(("is_finished", "state", "dropped"), [(False, "dropping", 2), (True, "ok", 0)])
def test_a_kill_drops_the_backlog_and_neither_a_success_nor_a_second_kill_hides_that(
    host, tmp_path, is_finished, state, dropped
):
    old = host.start()
    old.event("deploy", b"v1")
    old.event("deploy", b"v2")
    wait_for_mark(tmp_path, 2)
    if is_finished:
        host.hold.unlink()
        wait_for_mark(tmp_path, 0)
    kill(old)
    kill(host.start())
    host.hold.unlink(missing_ok=True)
    new = host.start()
    new.event("deploy", b"v3")
    eventually(lambda: read_first_handler(new).ended, DEADLINE_S, "v3 has succeeded")
    handler = read_first_handler(new)
    assert (handler.state, handler.dropped) == (state, dropped)
    report = run_command(new, "doctor").stdout
    assert ("a kill" in report, "'queue'" in report) == (not is_finished, False)


@pytest.mark.root
def test_a_restart_on_a_full_disk_counts_the_queue_as_dropped(launch, tmp_path):
    with small_disk() as disk:
        host = Host(launch, tmp_path, disk.path)
        old = host.start(extra=["-script-grace=0s"])
        wait_for_mark(disk.path, 0)
        disk.fill()
        for version in b"v1", b"v2", b"v3":
            old.event("deploy", version)
        host.wait_for("began", "v1")
        stop(old)
        new = host.start()
        handler = read_first_handler(new)
        stop(new)
    assert (handler.state, handler.dropped) == ("dropping", 2)
    assert "the disk was full" in handler.reason


@pytest.mark.parametrize("kind", ["serfmp", pytest.param("serf", marks=pytest.mark.interop)])
def test_a_killed_agent_runs_the_events_that_it_missed(launch, host, tmp_path, kind):
    peer = getattr(launch, kind)("peer")
    old = host.start("user:other=true", join=[peer])
    peer.wait_statuses({"a": "alive", "peer": "alive"}, DEADLINE_S)
    eventually(lambda: len(read_marks(f"{tmp_path}/snapshot")) == 2, DEADLINE_S, "both handlers have a mark")
    eventually(lambda: "alive: peer" in (tmp_path / "snapshot").read_text(), DEADLINE_S, "the snapshot has the peer")
    kill(old)
    peer.event("deploy", b"missed")
    peer.wait_statuses({"a": "failed", "peer": "alive"}, DEADLINE_S)
    new = host.start("user:other=true", join=[peer])
    host.wait_for("began", "missed")
    with Client(str(new.options.rpc)) as client:
        assert [one.dropped for one in client.handlers()] == [0, 0]
    host.hold.unlink()


@pytest.mark.interop
def test_after_a_long_outage_the_events_of_serf_are_drops_and_the_advice_repeats_one_here(launch, host, tmp_path):
    peer = launch.serf("peer", handlers=[f"user:deploy=cat >> {tmp_path}/on-peer"])
    old = host.start("user:other=true", join=[peer])
    eventually(lambda: len(read_marks(f"{tmp_path}/snapshot")) == 2, DEADLINE_S, "both handlers have a mark")
    eventually(lambda: "alive: peer" in (tmp_path / "snapshot").read_text(), DEADLINE_S, "the snapshot has the peer")
    kill(old)
    os.utime(tmp_path / "snapshot", (1_700_000_000, 1_700_000_000))
    peer.event("deploy", b"v1")
    host.wait_for("on-peer", "v1")
    peer.wait_statuses({"a": "failed", "peer": "alive"}, DEADLINE_S)
    peer.client().force_leave("a")  # Serf gossips to failed members, and gossip has no age
    host.hold.unlink()
    new = host.start("user:other=true", join=[peer])
    eventually(lambda: read_first_handler(new).dropped or host.read("began"), DEADLINE_S, "it is dropped")
    with Client(str(new.options.rpc)) as client:
        assert [one.state for one in client.handlers()] == ["dropping", "ok"]
    findings = json.loads(run_command(new, "doctor", "-format=json").stdout)["findings"]
    (finding,) = (one for one in findings if one["check"] == "handler runs")
    assert "(user:deploy); the agent was down between 2023-11-14 22:13:20 and " in finding["seen"]
    command = re.search(r"serfmp (handlers run .*?);", finding["advice"])[1]
    assert run_command(new, *shlex.split(command), "v1").returncode == 0
    assert (host.read("done"), host.read("on-peer")) == (["v1"], ["v1"])


def test_an_agent_without_handlers_that_restarts_before_its_join_sends_the_event_that_it_accepted(
    launch, host, tmp_path
):
    host.hold.unlink()
    peer = host.start()
    seeds = tmp_path / "seeds"
    seeds.write_text(f"#!/bin/sh\ntest -e {tmp_path}/is-listed && echo {peer.bind}\n")
    seeds.chmod(0o755)
    extra = [f"-snapshot={tmp_path}/new", f"-retry-join=exec:{seeds}", "-retry-interval=1s"]
    old = launch.serfmp("new", extra=extra)
    old.event("deploy", b"v1")
    stop(old)
    (tmp_path / "is-listed").touch()
    launch.serfmp("new", extra=extra, bind=old.bind)
    host.wait_for("done", "v1")


def test_a_removed_handler_takes_its_drops_out_of_the_gauge(launch, tmp_path):
    settings = tmp_path / "agent.toml"
    settings.write_text('event_handlers = [{on = ["user"], run = "sleep 600", queue = {limit = 2}}, "user:x=true"]')
    metrics = launch.options("a").rpc
    agent = launch.serfmp("a", extra=[f"-config-file={settings}", f"-metrics-addr={metrics}", "-workers=1"])

    def await_gauge(value):
        line = f"\nserfmp_handlers_recent_drops {value}\n"
        eventually(lambda: line in http_get(metrics, "/metrics").body.decode(), DEADLINE_S, line)

    agent.event("first")
    eventually(lambda: read_first_handler(agent).running, DEADLINE_S, "it runs")
    for name in "abc":
        agent.event(name)
    await_gauge(1)
    settings.write_text('event_handlers = ["user:x=true"]')
    with Client(str(agent.options.rpc)) as client:
        client.cancel_handler("sleep 600")
        client.reload()
    await_gauge(0)


def test_an_agent_that_only_waits_for_its_handlers_refuses_their_calls_instead_of_hanging(host, tmp_path):
    agent = host.start(extra=["-script-grace=10m", f"-control-socket={tmp_path}/control"])
    run_command(agent, "event", f"-rpc-addr=unix://{tmp_path}/control", "-coalesce=false", "deploy", "v1")
    host.wait_for("began", "v1")
    agent.signal(signal.SIGTERM)
    eventually(lambda: "rpc" not in agent.pids_by_role(), DEADLINE_S, "rpc has exited")
    for address in (agent.options.rpc, f"unix://{tmp_path}/control"):
        assert "connection refused" in run_command(agent, "members", f"-rpc-addr={address}").stdout
    host.hold.unlink()
    agent.wait_exit(DEADLINE_S)
    assert host.read("done") == ["v1"]


def test_a_value_handler_that_restarts_its_agent_runs_twice_and_not_forever(launch, tmp_path):
    runs = tmp_path / "runs"
    wait = "[ $SERF_VALUE_KEY = other ] || { sleep 600 & wait; }"
    handlers = [f"value=trap 'exit 0' TERM; echo $SERF_VALUE_KEY >> {runs}; {wait}"]
    runs.touch()
    for count in (1, 2):
        agent = start_with_values(launch, tmp_path, "a", "-script-grace=0s", handlers=handlers)
        if count == 1:
            write(agent, "restart", b"")
        eventually(lambda count=count: len(runs.read_text().split()) == count, DEADLINE_S, "the handler runs")
        stop(agent)
    write(start_with_values(launch, tmp_path, "a", handlers=handlers), "other", b"")
    eventually(lambda: "other" in runs.read_text(), DEADLINE_S, "the next value is applied")
    assert runs.read_text().split() == ["restart", "restart", "other"]
