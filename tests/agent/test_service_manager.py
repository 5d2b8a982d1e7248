"""An agent under a service manager, and as the first process of a container."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from serfmp.agent.service_manager import ServiceManager
from serfmp.config.settings import AgentConfig
from serfmp.process.loop import Loop
from tests.harness import Launcher, LoopbackAllocator, eventually

DEADLINE_S = 60.0
ROOT = Path(__file__).parent.parent.parent


class Manager:
    """The socket of a service manager, and what came on it."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(address)
        self.socket.setblocking(False)
        self.messages: list[str] = []

    def look(self) -> list[str]:
        while True:
            try:
                self.messages.append(self.socket.recv(4096).decode())
            except BlockingIOError:
                return self.messages

    def wait(self, start: str, count: int = 1) -> str:
        def there() -> list[str]:
            return [message for message in self.look() if message.startswith(start)][count - 1 : count]

        return eventually(there, DEADLINE_S, f"{count} times {start!r}")[0]


@pytest.fixture
def short() -> Iterator[Path]:
    """Return a directory with a short path, because those of sockets have at most 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="s") as name:
        yield Path(name)


@pytest.fixture
def manager(short: Path) -> Iterator[Manager]:
    made = Manager(f"{short}/notify")
    yield made
    made.socket.close()


@pytest.mark.integration
def test_the_service_manager_is_notified_of_start_reload_and_stop(launch: Launcher, manager: Manager) -> None:
    env = {"NOTIFY_SOCKET": manager.address, "WATCHDOG_USEC": "1000000"}
    agent = launch.serfmp("one", env=env, handlers=["user=env > env"], wait=False)
    ready = manager.wait("READY=1")
    assert ready == f"READY=1\nSTATUS=Node one, gossip on {agent.bind}, RPC on {agent.options.rpc}"
    manager.wait("WATCHDOG=1", 2)
    agent.signal(signal.SIGHUP)
    assert re.fullmatch(r"RELOADING=1\nMONOTONIC_USEC=\d+", manager.wait("RELOADING=1"))
    manager.wait("READY=1", 2)
    agent.event("look")
    environment = agent.options.directory / "env"
    eventually(lambda: environment.exists() and environment.read_text(), DEADLINE_S, "the handler has run")
    assert not re.search("NOTIFY_SOCKET|WATCHDOG", environment.read_text())
    agent.signal(signal.SIGINT)
    manager.wait("STOPPING=1\nSTATUS=Leaving the cluster")
    assert agent.wait_exit(DEADLINE_S) == 0
    order = [message.partition("=")[0] for message in manager.look() if not message.startswith("WATCHDOG")]
    assert order == ["READY", "RELOADING", "READY", "STOPPING", "STOPPING"]


@pytest.mark.integration
def test_the_service_manager_is_notified_of_the_end_of_a_failed_reload(
    launch: Launcher, manager: Manager, tmp_path: Path
) -> None:
    file = tmp_path / "c.json"
    file.write_text("{}")
    agent = launch.serfmp("one", env={"NOTIFY_SOCKET": manager.address}, extra=[f"-config-file={file}"])
    manager.wait("READY=1")
    file.write_text("{")
    agent.signal(signal.SIGHUP)
    manager.wait("RELOADING=1")
    manager.wait("READY=1", 2)
    agent.wait_log("Failed to reload configs", DEADLINE_S)


def test_a_full_or_missing_socket_never_blocks(manager: Manager) -> None:
    logged: list[str] = []
    loop = Loop()
    environment = {"NOTIFY_SOCKET": manager.address, "WATCHDOG_USEC": "5000000", "WATCHDOG_PID": str(os.getpid())}
    service = ServiceManager(loop, environment, lambda _level, text: logged.append(text))
    assert environment == {}
    assert service.watchdog_period == 5.0

    def send(status: str) -> None:
        service.stopping(status, 1.5)
        loop.call_soon(lambda: None)
        loop.run_once()

    for number in range(2000):
        send(str(number))
    manager.look()

    def last() -> bool:
        loop.call_soon(lambda: None)
        loop.run_once()
        return manager.look()[-1].endswith("STATUS=1999\nEXTEND_TIMEOUT_USEC=1500000")

    eventually(last, DEADLINE_S, "the last message comes")
    assert logged == []
    Path(manager.address).unlink()
    for _ in range(10):
        send("x")
    assert logged == ["Failed to notify the service manager: no such file or directory"]
    service._socket.close()


def test_the_watchdog_is_not_notified_while_a_process_is_unkillable(manager: Manager) -> None:
    loop = Loop()
    environment = {"NOTIFY_SOCKET": manager.address, "WATCHDOG_USEC": "20000"}
    service = ServiceManager(loop, environment, lambda _level, _text: None)
    alive = [True]
    service.start_watchdog(lambda: alive[0])

    def beats() -> int:
        before = len(manager.look())
        until = time.monotonic() + 0.2
        while time.monotonic() < until:
            loop.run_once()
            manager.look()
        return len(manager.look()) - before

    assert beats() >= 3
    alive[0] = False
    assert beats() == 0
    alive[0] = True
    assert beats() >= 3
    service._socket.close()


def test_the_watchdog_of_another_process_is_ignored() -> None:
    environment = {"NOTIFY_SOCKET": "/nowhere", "WATCHDOG_USEC": "1000000", "WATCHDOG_PID": "1"}
    service = ServiceManager(Loop(), environment, lambda _level, _text: None)
    assert service.watchdog_period == 0.0
    service._socket.close()


def can_unshare() -> bool:
    program = shutil.which("unshare")
    return program is not None and subprocess.run([program, "--pid", "--fork", "true"], check=False).returncode == 0


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0 or not can_unshare(), reason="needs root and process namespaces")
def test_the_first_process_of_a_container_collects_orphans_and_stops_on_sigterm(
    loopback: LoopbackAllocator, short: Path
) -> None:
    """The first process of a container gets every orphan, and no signal that it has no handler for."""
    bind, rpc = loopback.endpoint(), loopback.endpoint()
    ended = short / "ended"
    orphans = f"for i in 1 2 3 4 5; do (setsid sh -c 'sleep 0.1; echo >> {ended}' >/dev/null 2>&1 &); done"
    command = [
        *("unshare", "--pid", "--fork", "--mount-proc", "--kill-child"),
        *(sys.executable, "-m", "serfmp", "agent", "-node=one", f"-bind={bind}", f"-rpc-addr={rpc}"),
        *(f"-event-handler=user={orphans}", f"-runtime-dir={short}"),
    ]
    log = short / "log"
    with log.open("wb") as out, subprocess.Popen(command, cwd=ROOT, stdout=out) as outer:
        try:
            eventually(lambda: "Log data will now" in log.read_text(), DEADLINE_S, "it serves")
            children = Path(f"/proc/{outer.pid}/task/{outer.pid}/children")
            (first,) = map(int, children.read_text().split())
            assert "NSpid:\t" in Path(f"/proc/{first}/status").read_text()
            assert Path(f"/proc/{first}/status").read_text().split("NSpid:")[1].split()[1] == "1"
            processes = Path(f"/proc/{first}/task/{first}/children")
            before = processes.read_text()
            send = [sys.executable, "-m", "serfmp", "event", f"-rpc-addr={rpc}", "-coalesce=false", "go"]
            subprocess.run(send, cwd=ROOT, check=True, stdout=subprocess.DEVNULL, timeout=DEADLINE_S)
            eventually(lambda: ended.exists() and ended.read_text() == 5 * "\n", DEADLINE_S, "all orphans have run")
            eventually(lambda: processes.read_text() == before, DEADLINE_S, "all orphans are collected")
            os.kill(first, signal.SIGTERM)
            eventually(lambda: "shutdown complete" in log.read_text(), DEADLINE_S, "it ends")
            outer.wait(DEADLINE_S)
        finally:
            outer.kill()


def test_a_reload_that_ends_after_the_stop_began_reports_nothing(manager: Manager) -> None:
    loop = Loop()
    service = ServiceManager(loop, {"NOTIFY_SOCKET": manager.address}, lambda _level, _text: None)
    service.reloading()
    service.stopping("Shutting down", 1.0)
    service.ready(AgentConfig("n"))
    loop.call_soon(lambda: None)
    loop.run_once()
    assert [message.partition("=")[0] for message in manager.look()] == ["RELOADING", "STOPPING"]
    service._socket.close()
