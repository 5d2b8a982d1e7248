"""The supervisor receives signals at any time, and process lists show the agent's command line."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import Launcher, LoopbackAllocator, eventually
from tests.harness.agents import ROOT

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("method", "number"),
    [
        pytest.param("fork", signal.SIGHUP, marks=pytest.mark.linux),
        ("exec", signal.SIGHUP),
        ("exec", signal.SIGUSR1),
        pytest.param("fork", signal.SIGUSR2, marks=pytest.mark.linux),
        ("exec", signal.SIGALRM),
    ],
)
def test_an_agent_starts_though_all_its_processes_get_signals_all_the_time(
    launch: Launcher, method: str, number: signal.Signals
) -> None:
    agent = launch.serfmp("a", wait=False, extra=[f"-start-method={method}"])

    def signal_until_ready() -> bool:
        if "Serf agent running!" not in agent.log():
            # Before its first instruction of ours the interpreter itself would end by the signal.
            if Path(f"/proc/{agent.pid}/comm").read_text() == "serfmp\n":
                os.killpg(agent.pid, number)
            return False
        return True

    eventually(signal_until_ready, 60, "the agent starts")
    agent.wait_ready()
    assert not agent.has_ended


def test_an_interrupt_while_the_processes_start_is_a_graceful_leave(launch: Launcher) -> None:
    agent = launch.serfmp("a", wait=False)
    eventually(Path(f"/proc/{agent.pid}/task/{agent.pid}/children").read_text, 60, "the first process has started")
    agent.signal(signal.SIGINT)
    assert agent.wait_exit(60) == 0


def test_a_join_that_fails_during_the_leave_does_not_change_the_exit_code(
    launch: Launcher, loopback: LoopbackAllocator
) -> None:
    member = loopback.endpoint()
    with socket.create_server((member.host, member.port)) as server:
        server.settimeout(60)
        agent = launch.serfmp("a", wait=False, join=[str(member)])
        connection, _address = server.accept()
        with connection:
            agent.signal(signal.SIGINT)
            agent.wait_log("Gracefully shutting down agent", 60)
    assert agent.wait_exit(60) == 0


@pytest.fixture
def short_path() -> Iterator[Path]:
    """Return a directory with a short path, because those of sockets are limited."""
    with tempfile.TemporaryDirectory(prefix="s") as path:
        yield Path(path)


def test_process_lists_show_the_program_and_its_arguments_but_no_key(
    short_path: Path, loopback: LoopbackAllocator
) -> None:
    program = short_path / "serf"
    program.symlink_to(ROOT / "scripts" / "serfmp")
    address = loopback.address()
    key = "Xkzj4sRU9Sc6VlVZ5iUkJ9pgBxWKCqUKFI4dFfZdf4A="
    flags = [f"-bind={address}:7946", f"-rpc-addr={address}:7373", f"-runtime-dir={short_path / 'run'}"]
    agent = subprocess.Popen([program, "agent", f"-encrypt={key}", *flags], stdout=subprocess.DEVNULL)
    process = Path(f"/proc/{agent.pid}")
    try:
        title = " ".join([str(program), "agent", "-encrypt=(secret)", *flags])
        eventually(lambda: (process / "cmdline").read_text().rstrip("\0") == title, 60, f"the command line is {title}")
        eventually(lambda: (process / "comm").read_text() == "serf\n", 60, "the name is that of the link")
    finally:
        agent.terminate()
        agent.wait(60)
