"""The supervisor restarts processes that end, and stops the agent if that fails."""

import os
import resource
import signal
import socket
import time
from pathlib import Path

import psutil
import pytest

from serfmp.agent.restart_policy import JOURNAL_TRIES
from serfmp.agent.supervisor import EXIT_RESTART_BUDGET
from serfmp.process.resources import can_start_thread
from tests.harness import Agent, Launcher, UserRecord, eventually
from tests.harness.host_faults import control_group, has_controller

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0


def pid_of(agent: Agent, role: str) -> int:
    """Return the pid of a role, or 0 if there is none."""
    pids = agent.pids_by_role().get(role, ())
    return pids[0] if pids else 0


def wait_for_other(agent: Agent, role: str, old: int) -> int:
    """Wait for a new process of a role."""

    def other() -> int:
        found = pid_of(agent, role)
        return found if found != old else 0

    return eventually(other, DEADLINE_S, f"a new {role}")


@pytest.mark.smoke
def test_killed_processes_are_restarted_and_handle_the_next_event(launch: Launcher, tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    agent = launch.serfmp("one", handlers=[f"user=echo $SERF_USER_EVENT >> {seen}"])
    for role in ("gossip", "detector", "rpc", "worker"):
        old = eventually(lambda role=role: pid_of(agent, role), DEADLINE_S, f"a {role}")  # type: ignore[misc]
        os.kill(old, signal.SIGKILL)
        wait_for_other(agent, role, old)
        agent.wait_log(f"{role}{'-0' if role == 'worker' else ''} (pid {old}) exited: signal SIGKILL", DEADLINE_S)

        def event_sent(name: str = f"after-{role}") -> bool:
            with agent.connect() as client:
                client.event(name)
            return True

        eventually(event_sent, DEADLINE_S, "an event is taken", ignoring=(OSError, AssertionError))
        eventually(
            lambda role=role: seen.exists() and f"after-{role}\n" in seen.read_text(),  # type: ignore[misc]
            DEADLINE_S,
            "the handler has run",
        )


@pytest.mark.smoke
def test_a_frozen_process_is_replaced(launch: Launcher) -> None:
    agent = launch.serfmp("one")
    # One that had never served would end the start.
    old = eventually(lambda: pid_of(agent, "rpc"), DEADLINE_S, "an rpc process")
    os.kill(old, signal.SIGSTOP)
    wait_for_other(agent, "rpc", old)
    agent.wait_log("is stuck: its main loop has not run", DEADLINE_S)


def test_no_process_is_replaced_after_all_were_frozen(launch: Launcher) -> None:
    agent = launch.serfmp("one")
    before = agent.pids_by_role()
    agent.pause_tree()
    paused_until = time.monotonic() + 2.5  # longer than the watchdog's patience
    eventually(lambda: time.monotonic() > paused_until, DEADLINE_S, "the pause is over")
    agent.resume_tree()
    agent.event("after")
    assert agent.pids_by_role() == before


def test_children_and_scripts_end_with_a_killed_supervisor_and_the_next_start_works(
    launch: Launcher, tmp_path: Path
) -> None:
    seen = tmp_path / "pid"
    handlers = [f"user:hang=echo $$ > {seen}; exec sleep 600"]
    agent = launch.serfmp("one", handlers=handlers)
    agent.event("hang")
    eventually(lambda: seen.exists() and seen.read_text().strip(), DEADLINE_S, "the script runs")
    script = int(seen.read_text())
    children = [pid for role, pids in agent.pids_by_role().items() if role != "supervisor" for pid in pids]
    os.kill(agent.pid, signal.SIGKILL)
    eventually(
        lambda: not any(psutil.pid_exists(pid) for pid in [*children, script]), DEADLINE_S, "everything has ended"
    )
    again = launch.serfmp("one", bind=agent.options.bind, rpc=agent.options.rpc)
    assert again.statuses() == {"one": "alive"}


def test_scripts_are_killed_after_their_grace_period(launch: Launcher, tmp_path: Path) -> None:
    seen = tmp_path / "pid"
    stubborn = f"user:hang=trap '' TERM; echo $$ > {seen}; while :; do sleep 1; done"
    agent = launch.serfmp("one", handlers=[stubborn])
    agent.event("hang")
    eventually(lambda: seen.exists() and seen.read_text().strip(), DEADLINE_S, "the script runs")
    agent.signal(signal.SIGINT)
    assert agent.wait_exit(DEADLINE_S) == 0
    assert not psutil.pid_exists(int(seen.read_text()))


def test_the_agent_stops_if_the_detector_fails_repeatedly(launch: Launcher) -> None:
    agent = launch.serfmp("one")
    old = 0

    def killed_again() -> bool:
        nonlocal old
        if not psutil.pid_exists(agent.pid) or psutil.Process(agent.pid).status() == psutil.STATUS_ZOMBIE:
            return True
        found = pid_of(agent, "detector")
        if found and found != old:
            old = found
            os.kill(found, signal.SIGKILL)
        return False

    eventually(killed_again, DEADLINE_S, "the agent gives up")
    assert agent.wait_exit(DEADLINE_S) == EXIT_RESTART_BUDGET
    assert "Error: detector keeps failing" in agent.log()
    assert not agent.left_over()


def test_a_worker_that_fails_repeatedly_is_restarted_later(launch: Launcher) -> None:
    agent = launch.serfmp("one", handlers=["user=true"], extra=["-workers=1"])
    old = 0
    without = "the agent continues without it and keeps retrying"

    def given_up() -> bool:
        nonlocal old
        found = pid_of(agent, "worker")
        if found and found != old:
            old = found
            os.kill(found, signal.SIGKILL)
        return without in agent.log()

    eventually(given_up, 2 * DEADLINE_S, "the supervisor stops counting")
    agent.wait_log("worker-0 restarted", DEADLINE_S)
    assert agent.log().count(without) == 1
    assert agent.statuses() == {"one": "alive"}


@pytest.mark.long
def test_a_restart_that_becomes_due_during_a_shutdown_does_not_happen(launch: Launcher, tmp_path: Path) -> None:
    seen, settings = tmp_path / "seen", tmp_path / "grace.toml"
    settings.write_text('script_grace = "20s"')  # the restart is due after 12.8 s
    stubborn = f"user:hang=trap '' TERM; touch {seen}; while :; do sleep 1; done"
    agent = launch.serfmp("one", handlers=[stubborn], extra=[f"-config-file={settings}"])
    agent.event("hang")
    eventually(seen.exists, DEADLINE_S, "the script runs")
    killed = {0}

    def given_up() -> bool:
        if (found := pid_of(agent, "rpc")) not in killed:
            killed.add(found)
            os.kill(found, signal.SIGKILL)
        return "the agent continues without it" in agent.log()

    eventually(given_up, 2 * DEADLINE_S, "the next restart is far away")
    agent.signal(signal.SIGINT)
    supervisor = psutil.Process(agent.pid)

    def has_exited() -> bool:
        if supervisor.status() == psutil.STATUS_ZOMBIE:
            return True
        assert pid_of(agent, "rpc") in killed
        return False

    eventually(has_exited, DEADLINE_S, "the agent exits")
    assert agent.wait_exit(DEADLINE_S) == 0


@pytest.mark.root
def test_a_process_detects_that_the_host_has_no_thread_left() -> None:
    pid = os.fork()
    if pid == 0:
        resource.setrlimit(resource.RLIMIT_NPROC, (1, 1))
        os.setuid(65534)  # the limit does not hold for root
        os._exit(int(can_start_thread()))
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert can_start_thread()


@pytest.mark.skipif(not has_controller("pids"), reason="needs root and control groups version 1")
@pytest.mark.parametrize("role", ["rpc", "worker"])
def test_a_process_that_lacks_one_thread_reports_the_limit_and_keeps_its_state(launch: Launcher, role: str) -> None:
    agent = launch.serfmp("one", handlers=["user=echo handled"])
    agent.wait_log("Serf agent running!", DEADLINE_S)
    with control_group("pids", agent) as group:
        (group / "pids.max").write_text(str(int((group / "pids.current").read_text()) - 1))
        os.kill(pid_of(agent, role), signal.SIGKILL)
        agent.wait_log(f"starting generation {JOURNAL_TRIES + 3}", DEADLINE_S)
        assert "the process or thread limit was reached; raise it" in agent.log()
    agent.event("deploy")
    agent.wait_log("script output: handled", DEADLINE_S)
    assert "SIGABRT" not in agent.log()
    assert "without its saved state" not in agent.log()


def crash_until_state_is_lost(agent: Agent) -> None:
    """Crash the detector until it starts without the state of its predecessors."""
    old = 0
    fresh = "Restarting detector without its saved state"
    # A late kill, such as the first one, is no quick crash and resets the count.
    for _ in range(3 * JOURNAL_TRIES):
        old = wait_for_other(agent, "detector", old)
        if fresh in agent.log():
            break
        os.kill(old, signal.SIGSEGV)
    agent.wait_log(fresh, DEADLINE_S)


def test_after_quick_crashes_the_detector_starts_without_its_journal(launch: Launcher) -> None:
    agent = launch.serfmp("one")
    peer = launch.serfmp("two", join=[agent])
    peer.wait_statuses({"one": "alive", "two": "alive"}, DEADLINE_S)
    crash_until_state_is_lost(agent)
    agent.join(peer)
    stream = agent.stream("user")
    peer.event("after")
    stream.wait_for(lambda r: isinstance(r, UserRecord) and r.name == "after", DEADLINE_S, "an event")
    peer.wait_statuses({"one": "alive", "two": "alive"}, DEADLINE_S)


@pytest.mark.parametrize("kind", ["tcp", "udp", "rpc"])
def test_an_address_in_use_is_an_error_of_the_start(launch: Launcher, kind: str) -> None:
    options = launch.options("one")
    where = options.rpc if kind == "rpc" else options.bind
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM if kind == "udp" else socket.SOCK_STREAM) as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, int(kind != "udp"))
        taken.bind((where.host, where.port))
        if kind != "udp":
            taken.listen(1)
        agent = launch.serfmp("one", bind=options.bind, rpc=options.rpc, wait=False)
        assert agent.wait_exit(DEADLINE_S) == 1
    last = agent.log().splitlines()[-1]
    assert last.startswith("==> ")
    assert last.endswith(f"{where}: bind: address already in use")
    assert f"choose another one with {'-rpc-addr' if kind == 'rpc' else '-bind'}" in agent.errors()


def test_a_join_that_fails_ends_the_start_with_the_error(launch: Launcher) -> None:
    missing = launch.options("missing").bind
    agent = launch.serfmp("one", join=[str(missing)], wait=False)
    assert agent.wait_exit(DEADLINE_S) == 1
    assert f"* Failed to join {missing.host}: dial tcp {missing}: connect: connection refused" in agent.log()


def test_a_reload_without_a_change_is_reported(launch: Launcher) -> None:
    agent = launch.serfmp("one")
    agent.signal(signal.SIGHUP)
    agent.wait_log("==> Reloaded: nothing has changed", DEADLINE_S)
    assert agent.statuses() == {"one": "alive"}
