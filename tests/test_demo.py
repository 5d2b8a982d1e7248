"""`scripts/demo`: the commands that it prints do what it says, and nothing outlives it."""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import psutil
import pytest

from tests.harness import Endpoint, eventually, processes
from tests.harness.agents import ROOT
from tests.harness.discovery import DEADLINE_S, http_get

FIRST_PORT = 10_000 + os.getpid() % 300 * 25
"""Below the ports of the harness, and different for each process that runs tests."""


@contextlib.contextmanager
def run_demo():
    """Yield the demo, its instructions, and all its processes."""
    command = ["./scripts/demo", f"--port={FIRST_PORT}"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as demo:
        root, text = psutil.Process(demo.pid), ""
        try:
            while "Ctrl-C" not in text:
                line = demo.stdout.readline()
                assert line, text
                text += line
            yield demo, text, processes.tree(root)
        finally:
            processes.kill_tree(root)


def wait_ended(started):
    assert len(started) > 10
    eventually(lambda: not any(map(processes.is_running, started)), DEADLINE_S, "all processes have ended")


def get(path):
    return http_get(Endpoint("127.0.0.1", FIRST_PORT), path).json()


def list_states():
    return [instance["state"] for instance in get("/services")["services"]]


@pytest.mark.skipif(not shutil.which("dig"), reason="not installed: dig")
def test_the_printed_commands_work_and_ctrl_c_ends_everything():
    with run_demo() as (demo, text, started):
        assert f"http://127.0.0.1:{FIRST_PORT}/ " in text
        assert list_states() == ["passing"] * 5
        commands = "\n".join(re.findall(r"^  (.*)", text, re.MULTILINE))
        done = subprocess.run(["sh", "-ec", commands], cwd=ROOT, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        assert len(re.findall(r"web\d\.node\.serf", done.stdout)) == 5
        assert "5 ok" in done.stdout
        assert [value["key"] for value in get("/values")["values"]] == ["app/color"]
        expected = ["passing", "failing", "passing", "unreachable", "passing"]
        eventually(lambda: list_states() == expected, DEADLINE_S, "a service and an agent are down")
        eventually(lambda: "version v2" in get("/checks")["checks"][0]["output"], DEADLINE_S, "the new version")
        eventually(lambda: list_states() == ["passing"] * 5, DEADLINE_S, "both are back", interval_s=0.5)
        started.extend(processes.tree(psutil.Process(demo.pid)))
        directory = Path(re.search(r"are in (.*)\.$", text, re.MULTILINE)[1])
        assert (directory / "web1/agent.log").exists()
        demo.send_signal(signal.SIGINT)
        assert demo.wait(DEADLINE_S) == 0
        wait_ended(started)
        assert not directory.exists()


def test_no_process_outlives_a_killed_demo(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path_factory.mktemp("d")))
    with run_demo() as (demo, _, started):
        demo.kill()
        wait_ended(started)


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
