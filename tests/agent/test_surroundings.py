"""The agent on other builds of Python, under limits, during an upgrade, and beside its twin."""

from __future__ import annotations

import base64
import json
import os
import shutil
import signal
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import pytest

from serfmp.agent.child_process import describe_status
from tests.harness import eventually
from tests.harness.network import NetworkNamespace
from tests.harness.processes import is_running

if TYPE_CHECKING:
    from tests.harness import Agent, Launcher

pytestmark = pytest.mark.integration

PACKAGE = Path(__file__).parents[2] / "serfmp"

POOR_PYTHON = """
import os, signal
for name in ("memfd_create", "pidfd_open", "eventfd", "pidfd_send_signal"):
    vars(os).pop(name, None), vars(signal).pop(name, None)
"""


def replace_process(agent: Agent, role: str, number: int = signal.SIGKILL) -> None:
    """End a process with a signal, and wait for its successor."""
    (pid,) = eventually(lambda: agent.pids_by_role().get(role), 60, f"{role} has its title")
    os.kill(pid, number)
    eventually(lambda: set(agent.pids_by_role().get(role, ())) - {pid}, 60, f"the next {role} runs")


def wait_for_run(agent: Agent, file: Path) -> None:
    """Send an event, and wait until its handler has created `file`."""
    agent.event("go")
    eventually(file.exists, 60, "the handler has run")


@pytest.mark.parametrize("method", ["fork", "exec"])
@pytest.mark.parametrize("more", ["", "import sys; sys.modules['ctypes'] = None"], ids=["ctypes", "no-ctypes"])
def test_a_python_without_optional_functions_runs_handlers_and_restarts_processes(
    launch: Launcher, tmp_path: Path, method: str, more: str
) -> None:
    (tmp_path / "sitecustomize.py").write_text(POOR_PYTHON + more)
    agent = launch.serfmp(
        "a",
        env={"PYTHONPATH": f"{tmp_path}:{PACKAGE.parent}"},
        handlers=[f"user=touch {tmp_path}/ran"],
        extra=[f"-start-method={method}", f"-snapshot={tmp_path}/snapshot"],
    )
    replace_process(agent, "detector")
    wait_for_run(agent, tmp_path / "ran")
    agent.signal(signal.SIGINT)
    assert agent.wait_exit(60) == 0


def test_tables_shrink_to_the_limit_of_file_size(launch: Launcher, tmp_path: Path) -> None:
    agent = launch.serfmp("a", prefix=["prlimit", "--fsize=3000001"], handlers=[f"user=touch {tmp_path}/ran"])
    agent.wait_log("are limited to 1.4 MiB instead of 96 MiB; raise it to 193 MiB (ulimit -f", 60)
    replace_process(agent, "detector")
    wait_for_run(agent, tmp_path / "ran")


def test_a_limit_of_file_size_that_is_too_low_is_named(launch: Launcher) -> None:
    agent = launch.serfmp("a", prefix=["prlimit", "--fsize=100000"], wait=False)
    assert agent.wait_exit(60) == 1
    assert "ulimit -f" in agent.log() + agent.errors()


def test_every_signal_has_a_description() -> None:
    texts = {number: describe_status(number) for number in range(1, signal.NSIG)}
    assert len(set(texts.values())) == len(texts)
    assert (texts[signal.SIGKILL], texts[signal.SIGRTMIN + 3]) == ("signal SIGKILL", "signal SIGRTMIN+3")


def test_a_process_that_ends_by_a_real_time_signal_is_restarted(launch: Launcher) -> None:
    agent = launch.serfmp("a")
    replace_process(agent, "gossip", signal.SIGRTMIN + 5)
    agent.wait_log("exited: signal SIGRTMIN+5", 60)


def test_new_interpreters_import_only_serfmp_from_its_directory(launch: Launcher, tmp_path: Path) -> None:
    shutil.copytree(PACKAGE, tmp_path / "serfmp")
    with (tmp_path / "serfmp/io/gossip/process.py").open("a") as module:
        module.write("open(f'loaded-{__import__(\"os\").getpid()}', 'w').close()\n")
    agent = launch.serfmp("a", directory=tmp_path, env={"PYTHONPATH": ""}, extra=["-start-method=exec"])
    for name in ("msgpack", "random"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(3)")
    replace_process(agent, "gossip")
    eventually((tmp_path / f"loaded-{agent.pids_by_role()['gossip'][0]}").exists, 60, "it has loaded the same copy")


def test_a_new_interpreter_refuses_a_supervisor_of_another_version(launch: Launcher, tmp_path: Path) -> None:
    shutil.copytree(PACKAGE, tmp_path / "serfmp")
    agent = launch.serfmp("a", directory=tmp_path, env={"PYTHONPATH": ""}, extra=["-start-method=exec"])
    with (tmp_path / "serfmp/__init__.py").open("a") as module:
        module.write('__version__ += ".post1"\n')
    os.kill(agent.pids_by_role()["gossip"][0], signal.SIGKILL)
    eventually(lambda: "the installed version differs" in agent.log() + agent.errors(), 60, "the child has refused")


@pytest.mark.parametrize("upgrade", ["changed", "removed"])
def test_a_worker_that_starts_after_an_upgrade_has_the_running_version(
    launch: Launcher, tmp_path: Path, upgrade: str
) -> None:
    copy, config = tmp_path / "serfmp", tmp_path / "config.json"
    shutil.copytree(PACKAGE, copy)
    config.write_text("{}")
    agent = launch.serfmp("a", directory=tmp_path, env={"PYTHONPATH": ""}, extra=[f"-config-file={config}"])
    if upgrade == "removed":
        shutil.rmtree(copy)
    for module in copy.rglob("*.py"):
        module.write_text("raise SystemExit(3)")
    config.write_text(json.dumps({"event_handlers": [f"user=touch {tmp_path}/ran"]}))
    agent.signal(signal.SIGHUP)
    eventually(lambda: "worker" in agent.pids_by_role(), 60, "a worker runs")
    wait_for_run(agent, tmp_path / "ran")


@pytest.mark.parametrize(
    ("prefix", "flags"),
    [
        (["env", "-i"], []),
        (["env", "-i", "SERFMP_PROGRAM=serfmp"], []),
        ([], [f"-event-handler=user:a=true {'x' * 20_000}"]),
        ([], ["-tag=city=k\udcf6ln"]),
    ],
    ids=["no-variable", "one-variable", "long-arguments", "not-utf-8"],
)
def test_no_title_shows_the_key(launch: Launcher, prefix: list[str], flags: list[str]) -> None:
    key = base64.b64encode(bytes(range(32))).decode()
    agent = launch.serfmp("a", prefix=prefix, extra=[*flags, "-encrypt", key])
    pids = agent.pids_by_role()
    assert {"gossip", "detector", "rpc"} <= pids.keys()
    for pid in (agent.pid, *(pid for some in pids.values() for pid in some)):
        assert key.encode() not in Path(f"/proc/{pid}/cmdline").read_bytes()
    assert Path(f"/proc/{agent.pid}/cmdline").read_bytes().startswith(b"serfmp agent -node=a")


@pytest.mark.root
def test_agents_with_the_same_name_and_address_start_only_in_different_namespaces(launch: Launcher) -> None:
    with tempfile.TemporaryDirectory(prefix="s") as base, NetworkNamespace() as namespace:
        extra = [f"-runtime-dir={base}"]
        first = launch.serfmp("a", extra=extra)
        twin = launch.serfmp("a", bind=first.bind, extra=extra, prefix=namespace.prefix, wait=False)
        twin.wait_log("Serf agent running!", 60)
        assert len(list(Path(base).glob("*/agent.pid"))) == 2
        duplicate = launch.serfmp("a", bind=first.bind, extra=extra, wait=False)
        assert duplicate.wait_exit(60) == 1
        assert f"is already running (pid {first.pid}" in duplicate.log() + duplicate.errors()
        assert first.statuses() == {"a": "alive"}
        first.kill()
        twin.kill()


def test_a_daemon_of_a_handler_goes_on_printing_after_its_worker_and_the_agent(
    launch: Launcher, tmp_path: Path
) -> None:
    script, fifo = tmp_path / "daemon.sh", tmp_path / "orders"
    os.mkfifo(fifo)
    script.write_text(
        f"set -e; cd {tmp_path}; echo $$ > pid\n"
        "while read -r name; do head -c 1000000 /dev/zero; echo error >&2; touch $name; done < orders\n"
    )
    with os.fdopen(os.open(fifo, os.O_RDWR), "w", buffering=1) as orders:
        agent = launch.serfmp("a", handlers=[f"user=setsid sh {script} &"])
        wait_for_run(agent, tmp_path / "pid")
        agent.wait_log("Event 'user' script output", 60)
        children = psutil.Process(agent.pids_by_role()["worker"][0]).children()
        steps = {"run": lambda: None, "worker": lambda: replace_process(agent, "worker"), "agent": agent.leave}
        for name, end in steps.items():
            end()
            if name == "agent":
                assert agent.wait_exit(60) == 0
            orders.write(f"{name}\n")
            eventually((tmp_path / name).exists, 60, f"the daemon has printed after the end of the {name}")
    assert len(children) == 2
    eventually(lambda: not any(map(is_running, children)), 60, "the reader of the output has ended with the daemon")
