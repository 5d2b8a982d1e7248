"""An agent whose runtime or state directory is on a disk that hangs."""

from __future__ import annotations

import signal
import socket
from collections.abc import Iterator

import pytest

from serfmp.client import Client
from tests.harness import Endpoint, Launcher, eventually
from tests.harness.disks import FreezableDisk, MountError, freezable_disk

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0


@pytest.fixture
def disk() -> Iterator[FreezableDisk]:
    try:
        with freezable_disk() as mounted:
            yield mounted
    except MountError as error:
        pytest.skip(str(error))


def is_free(endpoint: Endpoint, kind: socket.SocketKind) -> bool:
    with socket.socket(socket.AF_INET, kind) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, int(kind == socket.SOCK_STREAM))
        try:
            probe.bind((endpoint.host, endpoint.port))
        except OSError:
            return False
    return True


@pytest.mark.root
def test_a_stopped_agent_frees_its_ports_while_the_disk_hangs(launch: Launcher, disk: FreezableDisk) -> None:
    agent = launch.serfmp("one", extra=[f"-runtime-dir={disk.path}", f"-metrics-addr=unix:{disk.path}/metrics"])
    disk.freeze()
    agent.signal(signal.SIGTERM)
    rpc, gossip = agent.options.rpc, agent.bind
    for endpoint, kind in ((rpc, socket.SOCK_STREAM), (gossip, socket.SOCK_STREAM), (gossip, socket.SOCK_DGRAM)):
        eventually(lambda e=endpoint, k=kind: is_free(e, k), DEADLINE_S, f"{endpoint} is free")  # type: ignore[misc]
    disk.thaw()
    assert agent.wait_exit(DEADLINE_S) == 1


@pytest.mark.root
def test_a_worker_that_hangs_on_the_disk_does_not_hold_up_the_stop(launch: Launcher, disk: FreezableDisk) -> None:
    extra = ["-orchestration", f"-state-dir={disk.path}/state", "-script-grace=1h"]
    agent = launch.serfmp("one", extra=extra, handlers=["value:k=touch began; until [ -e go ]; do sleep 0.05; done"])
    with Client(str(agent.options.rpc)) as client:
        client.set_value("k", b"")
    eventually((agent.options.directory / "began").exists, DEADLINE_S, "the handler runs")
    disk.freeze()
    try:
        (agent.options.directory / "go").touch()
        agent.signal(signal.SIGTERM)
        agent.wait_log("shutdown complete", DEADLINE_S)
    finally:
        disk.thaw()
    assert "worker-0 has stopped but cannot exit" in agent.log()
