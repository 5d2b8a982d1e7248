"""The runtime directory is private, its path is short, and only one agent uses it."""

from __future__ import annotations

import errno
import json
import os
import signal
import stat
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING
from unittest import mock

import pytest

from serfmp.agent.runtime_directory import RuntimeDirectory, lock_snapshot
from serfmp.client import BusMonitor
from serfmp.config.settings import AgentConfig
from serfmp.errors import UserError
from serfmp.system.files import runtime_base
from serfmp.system.paths import SOCKET_PATH_LIMIT
from serfmp.text.digests import short_digest
from tests.harness import eventually

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def short() -> Iterator[Path]:
    """Return a directory with a short path, because those of sockets have at most 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="s") as name:
        yield Path(name)


def config(tmp_path: Path, node: str = "n1", port: int = 7946) -> AgentConfig:
    return AgentConfig(node=node, bind_port=port, runtime_dir=str(tmp_path))


def test_the_directory_is_private_and_emptied(short: Path) -> None:
    runtime = RuntimeDirectory(config(short))
    assert stat.S_IMODE(runtime.path.stat().st_mode) == 0o711, "others pass through, and see nothing"
    assert stat.S_IMODE(runtime.bus.stat().st_mode) == 0o700
    assert stat.S_IMODE(runtime.public.stat().st_mode) == 0o750
    (runtime.bus / "old").touch()
    (runtime.public / "old").touch()
    runtime.release()
    again = RuntimeDirectory(config(short))
    assert list(again.bus.iterdir()) == list(again.public.iterdir()) == []
    again.release()


def test_an_io_error_does_not_count_as_a_removal(short: Path) -> None:
    runtime = RuntimeDirectory(config(short))
    assert (runtime.has_sockets_of(1), runtime.has_public_sockets()) == (False, False)
    with mock.patch.object(os, "stat", side_effect=OSError(errno.ESTALE, "stale file handle")):
        answers = runtime.is_whole, runtime.has_sockets_of(1), runtime.has_public_sockets()
    assert answers == (True, True, True)
    runtime.release()


def _hold(base: Path, node: str) -> subprocess.Popen[str]:
    """Start a process that holds the directory of an agent."""
    program = (
        "import sys; from serfmp.config.settings import AgentConfig\n"
        "from serfmp.agent.runtime_directory import RuntimeDirectory\n"
        "r = RuntimeDirectory(AgentConfig(node=sys.argv[2], runtime_dir=sys.argv[1]))\n"
        "print('held', flush=True); sys.stdin.read()\n"
    )
    command = [sys.executable, "-c", program, str(base), node]
    holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert holder.stdout is not None
    assert holder.stdout.readline() == "held\n"
    return holder


@pytest.mark.integration
def test_a_second_agent_of_the_same_name_and_address_is_refused_with_the_pid_of_the_first(short: Path) -> None:
    with _hold(short, "n1") as holder:
        with pytest.raises(UserError, match=f"pid {holder.pid}"):
            RuntimeDirectory(config(short))
        other = RuntimeDirectory(config(short, port=7947))
        other.release()
        holder.kill()
        holder.wait()
        RuntimeDirectory(config(short)).release()


@pytest.mark.integration
def test_a_start_removes_the_directories_of_killed_agents_only(short: Path) -> None:
    unrelated = short / f"data-{short_digest(b'data')}"
    with _hold(short, "killed") as holder, _hold(short, "running"):
        killed, running = sorted(path for path in short.iterdir() if not path.is_symlink())
        (killed / "bus/packets.1").touch()
        (killed / "public/events").touch()
        unrelated.mkdir()
        holder.kill()
        holder.wait()
        runtime = RuntimeDirectory(config(short))
        assert set(short.iterdir()) == {running, unrelated, runtime.path, runtime.link}
        assert (running / "bus").is_dir()
        runtime.release()


@pytest.mark.integration
def test_an_agent_gets_its_directory_while_others_remove_abandoned_ones(short: Path) -> None:
    program = (
        "import sys; from serfmp.config.settings import AgentConfig\n"
        "from serfmp.agent.runtime_directory import RuntimeDirectory\n"
        "for _ in range(200):\n"
        "    r = RuntimeDirectory(AgentConfig(node=sys.argv[2], runtime_dir=sys.argv[1]))\n"
        "    assert r.is_whole and (r.path / 'agent.pid').exists()\n"
        "    r._lock.close()\n"
    )
    starters = [subprocess.Popen([sys.executable, "-c", program, str(short), name]) for name in ("a", "b", "c")]
    assert [starter.wait(60) for starter in starters] == [0, 0, 0]


def test_a_user_without_a_home_directory_gets_a_directory_in_tmp(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 4242)
    monkeypatch.setenv("HOME", "/nonexistent")
    assert runtime_base() == "/tmp/serfmp-4242"


def test_missing_directories_of_a_snapshot_are_created(tmp_path: Path) -> None:
    lock_snapshot(str(tmp_path / "new/deep/snapshot")).close()
    assert (tmp_path / "new/deep/snapshot.lock").is_file()


def test_odd_names_give_short_paths(short: Path) -> None:
    base = short / ("d" * max(1, 50 - len(str(short))))
    runtime = RuntimeDirectory(config(base, node="../../x\udcff" * 40))
    assert runtime.path.parent == base
    assert len(os.fsencode(runtime.bus)) < SOCKET_PATH_LIMIT
    runtime.release()


def test_a_directory_that_is_too_deep_is_refused_with_advice(short: Path) -> None:
    with pytest.raises(UserError, match="-runtime-dir"):
        RuntimeDirectory(config(short / ("d" * 100)))


def test_an_unusable_path_is_an_error_with_advice(short: Path) -> None:
    (short / "file").touch()
    with pytest.raises(UserError, match="choose another with -runtime-dir"):
        RuntimeDirectory(config(short / "file"))


def test_digests_are_unique_and_constant() -> None:
    names = {short_digest(f"n{number}\n127.0.0.1\n{port}".encode()) for number in range(100) for port in range(100)}
    assert len(names) == 10_000
    assert all(len(name) == 12 for name in names)
    assert short_digest(b"alpha") == "d0e0396a3bee", "agents of all versions must find the same lock"
    assert short_digest(b"alpha") != short_digest(b"ahpla")


@pytest.mark.integration
def test_an_agent_without_keys_and_token_does_not_load_openssl() -> None:
    program = (
        "import importlib, sys, serfmp.cli.commands.agent, serfmp.agent.supervisor\n"
        "from serfmp.agent.roles import ROLES\n"
        "for role in set(ROLES) - {'mdns'}: importlib.import_module(ROLES[role].module)\n"  # dnspython needs it
        "print(sorted({'_hashlib', 'ssl', 'cryptography'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout == "[]\n"


@pytest.mark.integration
@pytest.mark.parametrize("is_under_the_unit", [False, True])
def test_the_address_for_monitors_outlives_a_name_and_is_never_taken_from_a_running_agent(
    launch, short, is_under_the_unit
):
    def start(node, **options):
        variables = {"RUNTIME_DIRECTORY": str(short)} if is_under_the_unit else {}
        agent = launch.serfmp(node, extra=[f"-runtime-dir={short}"], env=variables, **options)
        command = [sys.executable, "-m", "serfmp", "bus", f"-rpc-addr={agent.options.rpc}", "-format=json"]
        return agent, json.loads(subprocess.check_output(command))

    first, addresses = start("first")
    assert (addresses["events"] == f"ipc://{short}/monitor/events") == is_under_the_unit
    other, other_addresses = start("other")
    assert other_addresses["events"] != addresses["events"]
    with BusMonitor(*addresses.values(), topics=["user."]) as monitor:
        assert list(monitor.members) == ["first"]
        first.signal(signal.SIGKILL)
        first.wait_exit(60)
        second, same = start("second", rpc=first.options.rpc)
        assert (same, second.bind != first.bind) == (addresses, True)

        def hears():
            other.event("elsewhere")
            second.event("here")
            return getattr(monitor.next(1), "topic", "")

        assert eventually(hears, 60, "the monitor hears the new agent") == "user.here"


def test_the_links_of_removed_agents_are_removed_but_no_other_file(short: Path) -> None:
    gone = RuntimeDirectory(AgentConfig(node="gone", rpc_addr="127.0.0.1:1", runtime_dir=str(short)))
    gone.release()
    runtime = RuntimeDirectory(config(short))
    assert sorted(short.iterdir()) == sorted([runtime.path, runtime.link])
    runtime.release()
    runtime.link.unlink()
    runtime.link.write_text("mine")
    again = RuntimeDirectory(config(short))
    assert (again.link, runtime.link.read_text()) == (again.public, "mine")
    again.release()


def test_a_restart_with_the_same_name_keeps_the_address_for_monitors(short: Path) -> None:
    first = RuntimeDirectory(config(short))
    first.release()
    again = RuntimeDirectory(config(short))
    assert again.link == first.link != again.public
    assert again.link.samefile(again.public)
    again.release()
