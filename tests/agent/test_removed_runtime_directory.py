"""The runtime directory of a running agent is removed, as happens when its user logs out."""

import os
import shutil
import signal
import socket
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.harness import Agent, Launcher, eventually
from tests.harness.commands import SERFMP, run_command

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0
BOTH = {"one": "alive", "two": "alive"}
NOTICE = "its sockets were removed from the runtime directory"


def runtime(agent: Agent) -> Path:
    """Return the agent's own directory."""
    base = next(word.partition("=")[2] for word in agent.command if word.startswith("-runtime-dir="))
    (found,) = (path for path in Path(base).iterdir() if not path.is_symlink())
    return found


def wait_for_others(agent: Agent, role: str, old: Sequence[int]) -> None:
    """Wait until other processes have the role."""
    eventually(
        lambda: len(new := agent.pids_by_role().get(role, ())) == len(old) and new != old, DEADLINE_S, f"a new {role}"
    )


def handled(seen: Path) -> int:
    """Return how many different events were handled. None may be handled twice."""
    events = seen.read_text().splitlines() if seen.exists() else []
    assert len(events) == len(set(events))
    return len(events)


def test_the_agent_restores_its_directory_and_its_sockets(launch: Launcher, tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    one = launch.serfmp("one", profile="wan", handlers=[f"user=echo $SERF_USER_EVENT >> {seen}"])
    two = launch.serfmp("two", profile="wan", join=[one])
    for agent in (one, two):
        agent.wait_statuses(BOTH, DEADLINE_S)
    place = runtime(one)

    def remove_sockets() -> None:
        for path in (place / "bus").glob("consumers.*"):
            path.unlink()

    def remove_all() -> None:
        shutil.rmtree(place.parent, ignore_errors=True)  # it may be made again meanwhile

    def remove_repeatedly() -> None:
        # The removal may go on when the directory exists again, before any process has bound its sockets.
        for _ in range(4):
            shutil.rmtree(place, ignore_errors=True)
            eventually((place / "public").exists, DEADLINE_S, "it is made again")

    for number, remove in enumerate((remove_sockets, remove_all, remove_repeatedly), 1):
        before = one.pids_by_role()["rpc"]
        remove()
        eventually(lambda number=number: one.log().count(NOTICE) >= number, DEADLINE_S, "it is noticed")  # type: ignore[misc]
        eventually(lambda: list((place / "bus").glob("consumers.*")), DEADLINE_S, "it is bound again")
        if remove is not remove_sockets:
            wait_for_others(one, "rpc", before)
        assert place.stat().st_mode & 0o777 == 0o711
        assert (place / "bus").stat().st_mode & 0o777 == 0o700
        two.event(f"after-{number}")
        eventually(lambda number=number: handled(seen) == number, DEADLINE_S, "it is handled")  # type: ignore[misc]
    for role in ("gossip", "worker"):
        old = one.pids_by_role()[role]
        os.kill(old[0], signal.SIGKILL)
        wait_for_others(one, role, old)
    two.event("last")
    eventually(lambda: handled(seen) == 4, DEADLINE_S, "it is handled")
    for agent in (one, two):
        agent.wait_statuses(BOTH, DEADLINE_S)
        assert "EventMemberFailed" not in agent.log()


@pytest.mark.parametrize("removed", ["*", "*/agent.pid", "*/public/*", "control"])
def test_all_that_the_agent_had_there_returns(launch: Launcher, removed: str) -> None:
    def list_files() -> set[str]:
        return {str(path) for path in base.rglob("*") if path.parent.name != "bus"}

    def ask(*words: str) -> bool:
        return run_command(agent, *words, program=("env", f"RUNTIME_DIRECTORY={base}", *SERFMP)).returncode == 0

    with tempfile.TemporaryDirectory(prefix="s") as name:
        base = Path(name)
        flags = [f"-runtime-dir={base}", f"-control-socket={base}/control", f"-http-addr=unix:{base}/http"]
        agent = launch.serfmp("one", extra=flags, env={"RUNTIME_DIRECTORY": name})
        before = list_files()
        for path in list(base.glob(removed)):
            shutil.rmtree(path, ignore_errors=True) if path.is_dir() else path.unlink()
        eventually(lambda: list_files() == before, DEADLINE_S, "all files are back")
        eventually(lambda: ask("event", f"-rpc-addr=unix://{base}/control", "x"), DEADLINE_S, "a command works")
        assert ask("reload", f"-pid={agent.pid}")
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(DEADLINE_S)
            client.connect(f"{base}/http")
            client.sendall(b"GET /members HTTP/1.0\r\n\r\n")
            assert client.recv(9) == b"HTTP/1.1 "
        agent.close()
