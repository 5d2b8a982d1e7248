"""The init script of Debian's package `serf`, changed as the documentation says, manages an agent."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.harness import LoopbackAllocator, eventually
from tests.harness.agents import ROOT

DEADLINE_S = 60.0
INIT = Path("/etc/init.d/serf")

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.skipif(not INIT.exists(), reason="Serf is not installed (Debian: apt-get install serf)"),
    pytest.mark.skipif(shutil.which("start-stop-daemon") is None, reason="start-stop-daemon is not installed"),
]


def test_the_script_starts_one_agent_and_finds_it_again(tmp_path: Path, loopback: LoopbackAllocator) -> None:
    command = re.search(r"sed -i '(.*)' /etc/init.d/serf", (ROOT / "docs/reference/running.md").read_text())
    assert command is not None
    name = f"s{tmp_path.stat().st_ino}"[:15]  # of this test alone, because the script looks for the name
    (tmp_path / name).symlink_to(ROOT / "scripts/serfmp")
    rpc, pid_file = loopback.endpoint(), tmp_path / "pid"
    script = subprocess.run(["sed", command[1], INIT], capture_output=True, text=True, check=True).stdout
    for key, value in {
        "NAME": name,
        "USER": "root",
        "GROUP": "root",
        "DAEMON": tmp_path / name,
        "DAEMON_ARGS": f'"-node={name} -bind={loopback.endpoint()} -rpc-addr={rpc}"',
        "PIDFILE": pid_file,
    }.items():
        script = re.sub(f"^{key}=.*", f"{key}={value}", script, flags=re.MULTILINE)

    def run(action: str) -> int:
        done = subprocess.run(
            ["sh", "-c", script, "init", action], capture_output=True, check=False, timeout=DEADLINE_S
        )
        return done.returncode

    def is_serving() -> bool:
        members = [str(ROOT / "scripts/serfmp"), "members", f"-rpc-addr={rpc}"]
        return subprocess.run(members, capture_output=True, check=False).returncode == 0

    try:
        assert run("start") == 0
        eventually(is_serving, DEADLINE_S, "the agent serves clients")
        pid = pid_file.read_text()
        assert (run("start"), run("status"), run("reload")) == (0, 0, 0)
        assert pid_file.read_text() == pid
        run("restart")
        assert pid_file.read_text() != pid
        eventually(is_serving, DEADLINE_S, "the next agent serves clients")
    finally:
        assert run("stop") == 0
    assert not is_serving()
    assert run("status") == 3
