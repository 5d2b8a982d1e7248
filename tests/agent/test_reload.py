"""A reload reaches all processes, and loses no queued event."""

from __future__ import annotations

import base64
import json
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from serfmp.client import Client
from tests.agent.test_supervisor import crash_until_state_is_lost
from tests.harness import Agent, Launcher, eventually
from tests.harness.disks import MountError, hung_mount
from tests.harness.files import lines
from tests.harness.processes import stopped

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0


def write(path: Path, **content: Any) -> None:
    path.write_text(json.dumps(content))


def reload(agent: Agent, *texts: str) -> None:
    """Reload, and wait until the agent has written all of these texts."""
    before = len(agent.log())
    agent.signal(signal.SIGHUP)
    eventually(lambda: all(text in agent.log()[before:] for text in texts), DEADLINE_S, f"{texts} after the reload")


@pytest.mark.smoke
def test_queued_events_are_handled_by_the_handlers_of_their_time(launch: Launcher, tmp_path: Path) -> None:
    file, seen, gate = tmp_path / "c.json", tmp_path / "seen", tmp_path / "gate"
    wait = f"while [ ! -e {gate} ]; do sleep 0.02; done; echo old-$SERF_USER_EVENT >> {seen}"
    write(file, event_handlers=[{"name": "a", "on": ["user"], "run": wait}], log_level="info")
    agent = launch.serfmp("one", extra=[f"-config-file={file}"], log_level="")
    for name in ("e1", "e2"):
        agent.event(name)
    agent.wait_log("Received event: user-event: e2", DEADLINE_S)
    new = {"name": "b", "on": ["user"], "run": f"echo new-$SERF_USER_EVENT >> {seen}"}
    write(file, event_handlers=[new], log_level="debug", snapshot_path="")
    changes = "handler added: b", "handler removed: a", "log_level: INFO → DEBUG"
    reload(agent, *(f"==> Reloaded: {change}" for change in changes))
    agent.event("e3")
    agent.wait_log("Received event: user-event: e3", DEADLINE_S)
    gate.touch()
    eventually(lambda: len(lines(seen)) == 3, DEADLINE_S, "what waited runs as it was")
    assert lines(seen) == ["old-e1", "old-e2", "new-e3"]
    assert agent.client().stats()["event_handlers"] == {"user:": "b"}
    agent.wait_log("[DEBUG]", DEADLINE_S)


def test_a_hangup_during_the_start_reloads_after_it(launch: Launcher) -> None:
    agent = launch.serfmp("one", wait=False)
    eventually(lambda: "gossip" in agent.pids_by_role(), DEADLINE_S, "signals are taken")
    agent.signal(signal.SIGHUP)
    agent.wait_log("==> Reloaded: nothing has changed", DEADLINE_S)
    assert agent.statuses() == {"one": "alive"}


@pytest.mark.smoke
def test_a_wrong_file_changes_nothing(launch: Launcher, tmp_path: Path) -> None:
    file, seen = tmp_path / "c.json", tmp_path / "seen"
    write(file, event_handlers=[f"user=echo $SERF_USER_EVENT >> {seen}"], tags={"a": "1"})
    agent = launch.serfmp("one", extra=[f"-config-file={file}"])
    write(file, event_handlers=[{"run": "x", "nice": 99}], tags={"a": "2"})
    reload(agent, "==> Failed to reload configs", "event_handlers[0].nice: 99 is not between 0 and 19")
    agent.event("still")
    eventually(lambda: lines(seen) == ["still"], DEADLINE_S, "the old handler runs")
    assert agent.members()["one"].tags == {"a": "1"}
    write(file, tags={"a": "x" * 600})
    reload(agent, "Failed to update tags: Encoded length of tags exceeds limit of 512 bytes")
    assert agent.members()["one"].tags == {"a": "1"}


@pytest.mark.root
@pytest.mark.linux
@pytest.mark.long
def test_a_reload_fails_for_a_hung_mount_and_the_agents_go_on(launch: Launcher, tmp_path: Path) -> None:
    (mount := tmp_path / "nfs").mkdir()
    (module := tmp_path / "ops.py").write_text("def run(event): pass")
    settings: dict[str, dict[str, Any]] = {
        "cwd": {"event_handlers": [{"run": "true", "cwd": str(mount)}]},
        "module": {"handlers": [f"{mount}/ops.py"]},
        "variables": {"event_handlers": [{"python": f"{module}:run", "env_file": f"{mount}/env"}]},
    }
    agents = {}
    for name, content in settings.items():
        write(file := tmp_path / f"{name}.json")
        agents[name] = launch.serfmp(name, extra=[f"-config-file={file}"])
        write(file, **content)
    with ExitStack() as stack:
        try:
            stack.enter_context(hung_mount(mount))
        except MountError as error:
            pytest.skip(str(error))
        for agent in agents.values():
            reload(agent, "Reloading configuration")
        for name, agent in agents.items():
            eventually(lambda agent=agent: "a hung mount" in agent.log(), DEADLINE_S, f"{name} gives up")
            write(tmp_path / f"{name}.json", tags={"a": "2"})
            reload(agent, "Reloaded: tag")


@pytest.mark.parametrize("role", ["worker", "detector"])
def test_a_process_that_is_killed_during_a_reload_restarts_with_the_new_configuration(
    launch: Launcher, tmp_path: Path, role: str
) -> None:
    file, seen = tmp_path / "c.json", tmp_path / "seen"
    write(file, event_handlers=[f"user=echo old >> {seen}"])
    agent = launch.serfmp("one", extra=[f"-config-file={file}"])
    write(file, event_handlers=[f"user=echo new >> {seen}"])
    victim = agent.pids_by_role()[role][0]
    agent.signal(signal.SIGHUP)
    os.kill(victim, signal.SIGKILL)
    agent.wait_log(f"(pid {victim}) exited", DEADLINE_S)
    eventually(
        lambda: any(text in agent.log() for text in ("Reloaded: handler", "Failed to reload configs")),
        DEADLINE_S,
        "the reload ends",
    )
    expected = "new" if "Reloaded: handler" in agent.log() else "old"
    eventually(lambda: role in agent.pids_by_role(), DEADLINE_S, "it is back")
    agent.event("x")
    eventually(lambda: lines(seen), DEADLINE_S, "a handler has run")
    assert lines(seen) == [expected]


def test_a_detector_that_has_lost_its_state_makes_the_workers_use_the_new_handlers(
    launch: Launcher, tmp_path: Path
) -> None:
    file, seen = tmp_path / "c.json", tmp_path / "seen"
    write(file, event_handlers=[f"user=echo old >> {seen}"])
    agent = launch.serfmp("one", extra=[f"-config-file={file}"])
    write(file, event_handlers=[f"user=echo new >> {seen}"])
    with stopped(agent.pids_by_role()["worker"][0]):
        agent.signal(signal.SIGHUP)
        eventually(lambda: "echo new" in str(agent.client().stats()), DEADLINE_S, "the reload has begun")
        crash_until_state_is_lost(agent)

    def uses_new_handler() -> bool:
        agent.event("x")
        return "new" in lines(seen)

    eventually(uses_new_handler, DEADLINE_S, "the new handler runs")


@pytest.mark.smoke
def test_tags_set_at_run_time_survive_a_reload_and_a_killed_detector(launch: Launcher, tmp_path: Path) -> None:
    file, seen = tmp_path / "c.json", tmp_path / "seen"
    write(file, tags={"a": "1", "b": "1"}, event_handlers=[f"user=echo $SERF_TAG_A-$SERF_TAG_RUN >> {seen}"])
    agent = launch.serfmp("one", extra=[f"-config-file={file}"])
    agent.set_tags({"run": "time"})
    write(file, tags={"a": "2"}, event_handlers=[f"user=echo $SERF_TAG_A-$SERF_TAG_RUN >> {seen}"], bind="127.0.0.1:1")
    reload(agent, "==> Reloaded: tag a: 1 → 2", "==> Reloaded: tag b: 1 → -")
    expected = {"a": "2", "run": "time"}
    eventually(lambda: agent.members()["one"].tags == expected, DEADLINE_S, "the tags are there")
    old = agent.pids_by_role()["detector"]
    os.kill(old[0], signal.SIGKILL)
    eventually(lambda: agent.pids_by_role().get("detector", old) != old, DEADLINE_S, "a new detector")
    eventually(lambda: agent.members()["one"].tags == expected, DEADLINE_S, "the tags are still there")
    agent.event("x")
    eventually(lambda: lines(seen) == ["2-time"], DEADLINE_S, "handlers see them")


@pytest.mark.interop
def test_a_real_agent_sees_the_change_of_tags(launch: Launcher) -> None:
    one = launch.serfmp("one", tags={"role": "web"})
    two = launch.serf("two", join=[one])
    two.wait_statuses({"one": "alive", "two": "alive"}, DEADLINE_S)
    one.set_tags({"v": "2"}, ["role"])
    eventually(lambda: two.members()["one"].tags == {"v": "2"}, DEADLINE_S, "the real agent has heard")
    two.wait_log("EventMemberUpdate: one", DEADLINE_S)


def test_keys_of_a_keyring_file_are_not_reported_as_a_change(launch: Launcher, tmp_path: Path) -> None:
    file, ring = tmp_path / "c.json", tmp_path / "ring.json"
    ring.write_text(json.dumps([base64.b64encode(bytes(32)).decode()]))
    write(file, keyring_file=str(ring), log_level="info")
    agent = launch.serfmp("one", extra=[f"-config-file={file}"], log_level="")
    reload(agent, "==> Reloaded: nothing has changed")
    write(file, keyring_file=str(ring), log_level="debug")
    reload(agent, "==> Reloaded: log_level: INFO → DEBUG")
    assert "needs a restart" not in agent.log()


def test_a_change_of_keys_survives_a_reload_and_a_killed_gossip_process(launch: Launcher, tmp_path: Path) -> None:
    file, ring = tmp_path / "c.json", tmp_path / "ring.json"
    old, new = (base64.b64encode(bytes([number]) * 32).decode() for number in range(2))
    ring.write_text(json.dumps([old]))
    write(file, keyring_file=str(ring), log_level="info")
    one = launch.serfmp("one", extra=[f"-config-file={file}"], log_level="")
    for command, key in (("install-key", new), ("use-key", new), ("remove-key", old)):
        one.client().call(command, {"Key": key})
    write(file, keyring_file=str(ring), log_level="debug")
    reload(one, "==> Reloaded: log_level: INFO → DEBUG")
    (gossip,) = one.pids_by_role()["gossip"]
    os.kill(gossip, signal.SIGKILL)
    eventually(lambda: one.pids_by_role().get("gossip", (gossip,)) != (gossip,), DEADLINE_S, "a new gossip process")
    two = launch.serfmp("two", join=[one], extra=[f"-encrypt={new}"])
    two.wait_statuses({"one": "alive", "two": "alive"}, DEADLINE_S)


def test_reloads_and_kills_under_load_handle_each_event_exactly_once(launch: Launcher, tmp_path: Path) -> None:
    """Each reload replaces both handlers, which also change their worker processes."""
    file = tmp_path / "c.json"
    seen = [tmp_path / "seen0", tmp_path / "seen1"]

    def write_version(version: int) -> None:
        texts = [f"user=echo $SERF_USER_EVENT >> {path} # {version}" for path in seen]
        write(file, event_handlers=texts[version % 2 :] + texts[: version % 2])

    write_version(0)
    agent = launch.serfmp("one", extra=[f"-config-file={file}"])
    sent: list[str] = []
    stop = threading.Event()

    def send() -> None:
        with agent.connect() as client:
            while not stop.wait(0.02):
                sent.append(f"e{len(sent)}")
                client.event(sent[-1])

    victims = {20: "worker", 40: "detector", 60: "gossip", 80: "worker"}
    with ThreadPoolExecutor(1) as pool, Client(str(agent.options.rpc)) as client:
        sending = pool.submit(send)
        try:
            for version in range(1, 101):
                write_version(version)
                client.reload()
                if version in victims:
                    os.kill(agent.pids_by_role()[victims[version]][0], signal.SIGKILL)
        finally:
            stop.set()
        sending.result(DEADLINE_S)

    def missing() -> int:
        return sum(len(set(sent) - set(lines(path))) for path in seen)

    eventually(
        lambda: missing() <= agent.log().count("was interrupted"), DEADLINE_S, "only interrupted runs are missing"
    )
    for handled in map(lines, seen):  # read once, because the last runs may still append
        assert len(handled) == len(set(handled)), "none twice"


def test_a_reload_adds_and_removes_services_while_the_tags_are_full(launch: Launcher, tmp_path: Path) -> None:
    def configure(*names: str) -> None:
        write(tmp_path / "agent.json", services=[{"name": name, "port": 80} for name in names])

    def tagged() -> set[str]:
        return {key.removeprefix("svc.") for key in client.members()[0].tags if key.startswith("svc.")}

    names = [f"application-{number}" for number in range(30)]
    configure(*names)
    agent = launch.serfmp("one", extra=[f"-config-file={tmp_path}/agent.json"])
    with Client(str(agent.options.rpc)) as client:
        for wanted in ["added", *names], ["added", *names[1:]]:
            kept = tagged() & set(wanted)
            configure(*wanted)
            assert client.reload().ok
            eventually(lambda: {one.service for one in client.services()} == set(wanted), 60, "all are listed")  # noqa: B023
            assert kept <= tagged() < set(wanted)
