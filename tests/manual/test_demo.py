"""`scripts/demo`: the commands that it prints do what it says, and nothing outlives it."""

import re
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import psutil
import pytest

from tests.harness import eventually, holds_throughout, processes
from tests.harness.agents import ROOT
from tests.harness.demo import FIRST_PORT, follow_instructions, get, list_states, run_demo
from tests.harness.discovery import DEADLINE_S

pytestmark = pytest.mark.integration


def wait_ended(started):
    assert len(started) > 10
    eventually(lambda: not any(map(processes.is_running, started)), DEADLINE_S, "all processes have ended")


def has_no_drops():
    return not any(row["dropped_event"] for node in get("/handlers").json()["nodes"] for row in node["handlers"])


@pytest.mark.skipif(not shutil.which("dig"), reason="not installed: dig")
def test_the_printed_commands_work_and_ctrl_c_ends_everything():
    with run_demo() as (demo, text, started):
        follow_instructions(text, ROOT)
        eventually(lambda: list_states() == ["passing"] * 5, DEADLINE_S, "both are back", interval_s=0.5)
        holds_throughout(has_no_drops, 3, "the crashed host has lost no event", interval_s=0.5)
        started.extend(processes.tree(psutil.Process(demo.pid)))
        directory = Path(re.search(r"are in (.*)\.$", text, re.MULTILINE)[1])
        assert (directory / "node1/start-1/stdout.log").exists()
        demo.send_signal(signal.SIGINT)
        assert demo.wait(DEADLINE_S) == 0
        wait_ended(started)
        assert not directory.exists()


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_port_that_is_in_use_is_named(kind):
    with socket.socket(type=kind) as taken:
        if kind == socket.SOCK_STREAM:
            taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            taken.bind(("127.0.0.1", FIRST_PORT + 24))
            taken.listen()
        else:
            taken.bind(("127.0.0.1", FIRST_PORT + 24))
        command = ["./scripts/demo", f"--port={FIRST_PORT}"]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert f"127.0.0.1:{FIRST_PORT + 24}: Address already in use" in done.stderr
    assert "--port" in done.stderr
