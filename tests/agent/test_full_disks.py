"""Full and read-only disks: the agent logs the reason, continues with everything else, and loses nothing."""

import base64
import json
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.harness import Agent, Launcher, eventually
from tests.harness.commands import run_command
from tests.harness.disks import BLOCK, MountError, SmallDisk, small_disk
from tests.harness.files import lines

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0
KEYS = [base64.b64encode(bytes([number]) * 16).decode() for number in range(2)]


@pytest.fixture
def disk() -> Iterator[SmallDisk]:
    try:
        with small_disk() as mounted:
            yield mounted
    except MountError as error:
        pytest.skip(str(error))


def start(launch: Launcher, tmp_path: Path, *extra: str) -> Agent:
    """Start an agent whose handler records the names of events."""
    return launch.serfmp("one", handlers=[f"user=echo $SERF_USER_EVENT >> {tmp_path / 'seen'}"], extra=extra)


def seen(tmp_path: Path) -> list[str]:
    """Return the names of handled events."""
    return lines(tmp_path / "seen")


def send(agent: Agent, tmp_path: Path, name: str) -> None:
    """Send an event and wait until it is handled."""
    agent.event(name)
    eventually(lambda: name in seen(tmp_path), DEADLINE_S, f"{name} is handled")


def check_snapshot_over_trouble(
    agent: Agent, tmp_path: Path, file: Path, reason: str, begin: Callable[[], object], end: Callable[[], object]
) -> None:
    """Let writing the snapshot fail for a while: it is logged once, and the file is complete afterwards."""
    send(agent, tmp_path, "before")
    eventually(lambda: "event-clock: 1" in lines(file), DEADLINE_S, "the file is written")
    begin()
    for number in range(3):
        send(agent, tmp_path, f"meanwhile-{number}")
    logged = f"Failed to update snapshot: {file}: {reason}; it will be rewritten in full once writes succeed"
    agent.wait_log(logged, DEADLINE_S)
    end()
    agent.wait_log(f"Snapshot {file} is writable again", DEADLINE_S)
    eventually(lambda: "event-clock: 4" in file.read_text(), DEADLINE_S, "the file has what it missed")
    assert agent.log().count(logged) == 1
    assert f"alive: one {agent.bind}" in file.read_text()


def test_a_snapshot_that_may_not_grow_is_written_anew_when_it_may_and_a_link_to_it_stays(
    launch: Launcher, tmp_path: Path
) -> None:
    file, link = tmp_path / "elsewhere" / "snapshot", tmp_path / "link"
    file.parent.mkdir()
    link.symlink_to(file)
    agent = start(launch, tmp_path, f"-snapshot={link}")
    (pid,) = agent.pids_by_role()["detector"]
    before = resource.prlimit(pid, resource.RLIMIT_FSIZE)

    def limit() -> None:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (file.stat().st_size, before[1]))

    check_snapshot_over_trouble(
        agent, tmp_path, link, "file too large", limit, lambda: resource.prlimit(pid, resource.RLIMIT_FSIZE, before)
    )
    assert agent.pids_by_role()["detector"] == (pid,)
    assert link.is_symlink()


@pytest.mark.root
def test_a_snapshot_on_a_full_disk_is_written_anew_when_there_is_room(
    launch: Launcher, tmp_path: Path, disk: SmallDisk
) -> None:
    file = disk.path / "snapshot"
    agent = start(launch, tmp_path, f"-snapshot={file}")

    def fill() -> None:
        # A file that ends within a block has room left.
        with file.open("ab") as end:
            end.write(b"#" * (BLOCK - 1 - file.stat().st_size % BLOCK) + b"\n")
        disk.fill()

    check_snapshot_over_trouble(agent, tmp_path, file, "no space left on device", fill, disk.free)


@pytest.mark.root
def test_a_key_that_a_full_disk_does_not_take_is_refused_and_nothing_has_changed(
    launch: Launcher, tmp_path: Path, disk: SmallDisk
) -> None:
    file = disk.path / "keyring"
    file.write_text(json.dumps(KEYS[:1]))
    file.chmod(0o600)
    agent = start(launch, tmp_path, f"-keyring-file={file}")
    for hinder, allow, reason in (
        (disk.fill, disk.free, "no space left on device"),
        (lambda: disk.remount("ro"), lambda: disk.remount("rw"), "read-only file system"),
    ):
        hinder()
        assert command(agent, "keys", f"-install={KEYS[1]}") == (1, f"Failed to write keyring file: {reason}")
        assert json.loads(file.read_text()) == KEYS[:1]
        allow()
    assert command(agent, "keys", f"-install={KEYS[1]}")[0] == 0
    assert json.loads(file.read_text()) == KEYS
    disk.fill()
    assert command(agent, "keys", f"-remove={KEYS[1]}")[0] == 1
    disk.free()
    assert command(agent, "keys", f"-remove={KEYS[1]}")[0] == 0
    assert json.loads(file.read_text()) == KEYS[:1]


def command(agent: Agent, name: str, *words: str) -> tuple[int, str]:
    """Exit code of a command, and the end of what it says about the node."""
    done = run_command(agent, name, *words)
    rows = [line for line in done.stdout.splitlines() if "one" in line.split()]
    return done.returncode, rows[0].partition("one")[2].strip() if rows else ""


@pytest.mark.root
def test_a_worker_that_starts_on_a_full_runtime_disk_handles_all_events(
    launch: Launcher, tmp_path: Path, disk: SmallDisk
) -> None:
    agent = start(launch, tmp_path, f"-runtime-dir={disk.path}", "-workers=1")
    send(agent, tmp_path, "before")
    disk.fill()
    (old,) = agent.pids_by_role()["worker"]
    os.kill(old, signal.SIGKILL)
    agent.wait_log(f"worker-0 (pid {old}) exited", DEADLINE_S)
    agent.event("meanwhile")
    eventually(lambda: seen(tmp_path) == ["before", "meanwhile"], DEADLINE_S, "all is handled")
    disk.free()


@pytest.mark.root
@pytest.mark.parametrize("flag", ["runtime-dir", "snapshot"])
def test_a_place_that_cannot_be_written_ends_the_start_with_the_reason(
    launch: Launcher, disk: SmallDisk, flag: str
) -> None:
    disk.remount("ro")
    agent = launch.serfmp("one", extra=[f"-{flag}={disk.path / 'x'}"], wait=False)
    assert agent.wait_exit(DEADLINE_S) == 1
    last = agent.log().splitlines()[-1].lower()
    assert last.startswith("==> ")
    assert str(disk.path / "x").lower() in last
    assert "read-only file system" in last
    disk.remount("rw")


def test_a_snapshot_must_be_a_file(launch: Launcher, tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    refused = launch.serfmp("one", extra=[f"-snapshot={pipe}"], wait=False)
    assert refused.wait_exit(DEADLINE_S) == 1
    assert f"{pipe} is not a regular file; choose a path that the agent can overwrite" in refused.log()


def test_an_agent_without_output_works_and_leaves(launch: Launcher) -> None:
    peer = launch.serfmp("peer")
    for name, redirect in (("full", ">/dev/full 2>/dev/full"), ("closed", "<&- >&- 2>&-")):
        options = launch.options(name, join=[str(peer.bind)])
        words = [sys.executable, "-m", "serfmp", "agent", *options.flags(), f"-runtime-dir={peer_runtime(peer)}"]
        with subprocess.Popen(
            ["/bin/sh", "-c", f'exec "$@" {redirect}', "sh", *words], cwd=Path(__file__).resolve().parents[2]
        ) as agent:
            try:
                eventually(lambda name=name: peer.statuses().get(name) == "alive", DEADLINE_S, f"{name} has joined")  # type: ignore[misc]
                agent.send_signal(signal.SIGINT)
                assert agent.wait(DEADLINE_S) == 0
            finally:
                agent.kill()
    peer.wait_statuses({"peer": "alive", "full": "left", "closed": "left"}, DEADLINE_S)


def test_a_failed_start_is_clean_though_its_reason_cannot_be_written(launch: Launcher) -> None:
    runtime = peer_runtime(launch.serfmp("peer"))
    options = launch.options("one", join=["127.0.0.1:1"])
    words = [sys.executable, "-m", "serfmp", "agent", *options.flags(), f"-runtime-dir={runtime}"]
    with Path("/dev/full").open("w") as full:
        done = subprocess.run(words, stdout=subprocess.PIPE, stderr=full, timeout=DEADLINE_S, check=False, text=True)
    assert done.returncode == 1
    assert "shutdown complete" in done.stdout


def peer_runtime(agent: Agent) -> str:
    """Return the agent's runtime directory, which several agents can share."""
    return next(word.partition("=")[2] for word in agent.command if word.startswith("-runtime-dir="))
