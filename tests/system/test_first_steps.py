"""The demo, test clusters, monitoring and pasted commands, in the shell and with the Python of this system."""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

import psutil
import pytest

from serfmp.client import AgentError, BusMonitor, Client
from serfmp.testing import Cluster, processes
from serfmp.text.quoting import shell_line

pytestmark = pytest.mark.integration

SERFMP = [sys.executable, "-m", "serfmp"]
LIMIT_S = 180


def paste(line, **options):
    """Return the output of a line in cmd, in an interactive zsh, or else in sh."""
    shell = ["zsh", "-fi", "+m", "-c", line] if sys.platform != "win32" and shutil.which("zsh") else None
    options |= {"stdin": subprocess.DEVNULL, "capture_output": True, "timeout": LIMIT_S, "start_new_session": True}
    done = subprocess.run(shell or line, shell=not shell, check=False, **options)
    assert done.returncode == 0, (line, done.stdout, done.stderr)
    return done.stdout.decode(errors="replace")


def wait_until(condition):
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < deadline
        threading.Event().wait(0.1)  # `eventually` is in the harness


def test_quoted_words_arrive_unchanged():
    words = ["-dir=C:\\my files\\", "-join=10.0.0.1", "it's", 'a "b" & c', "=ls", "#", "$HOME", "%OS%", "a|b", "", "~"]
    line = shell_line(sys.executable, "-c", "import json, sys; print(json.dumps(sys.argv[1:]))", *words)
    assert json.loads(paste(line)) == words


def test_the_command_that_init_prints_finds_its_files(tmp_path):
    directory = tmp_path / "my cluster"
    with Cluster(0) as ports:
        flags = [f"-{name}=127.0.0.1:{ports.free_port()}" for name in ("bind", "rpc-addr")]
        result = json.loads(paste(shell_line(*SERFMP, "init", f"-dir={directory}", "-format=json", *flags)))
    (directory / "mistake.toml").write_text("no_such_setting = 1")
    with pytest.raises(AssertionError, match="no_such_setting"):
        paste(f"{shell_line(*SERFMP[:2])} {result['start_command']} -check")


def test_a_cluster_serves_monitors_and_keeps_a_value_through_a_restart():
    with Cluster(2, rpc_auth="secret") as cluster:
        client, directory = cluster.client(), cluster.directory
        client.set_value("color", b"green")
        with BusMonitor(*client.local_bus(), topics=["user."]) as monitor:
            assert sorted(monitor.members) == ["node1", "node2"]
            client.event("deploy", b"v2", coalesce=False)
            assert monitor.next(LIMIT_S).topic == "user.deploy"
        view = json.loads(paste(shell_line(*SERFMP, "top", "-format=json"), env=os.environ | cluster[0].environment))
        assert "detector" in [process["name"] for process in view["processes"]]
        if sys.platform == "win32":
            with pytest.raises(AgentError):
                client.bus()
        cluster[1].restart()
        assert "green" in paste(shell_line(*SERFMP, "value", "get", "color"), env=os.environ | cluster[1].environment)
    assert not directory.exists()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_commands_of_the_demo_work_and_a_killed_demo_leaves_nothing(tmp_path):
    command = [*SERFMP, "demo", f"--port={10_000 + os.getpid() % 300 * 25}"]
    variables = os.environ | {"SHELL": "" if sys.platform == "win32" else "/bin/sh"}
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, env=variables) as demo:
        try:
            text = ""
            while "Ctrl-C" not in text:
                text += next(demo.stdout)
            started = processes.tree(psutil.Process(demo.pid))
            # The broken release is left to test_demo.py.
            lines = [line for line in re.findall(r"(?m)^  (.*)", text) if not re.search("v3|rollback| top", line)]
            script = tmp_path / "steps.cmd"
            script.write_text("\n".join(lines) + "\n")
            assert "5 ok" in paste(shell_line("call" if sys.platform == "win32" else ".", str(script)))
            with Client(re.search(r"SERF_RPC_ADDR=([\d.:]+)", text)[1]) as client:
                for node in ("web2", "web4"):
                    wait_until(lambda n=node: n not in [one.node for one in client.services("web", passing=True)])
        finally:
            demo.kill()
    wait_until(lambda: not any(map(processes.is_running, started)))
    assert not Path(re.search(r"(?m)are in (.*)\.$", text)[1]).exists()
