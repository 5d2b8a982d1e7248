"""A monitor beside real agents: a table that is always whole, the clients of the documentation, and who may watch."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import pytest

from serfmp.client import BusMessage, BusMonitor, Client, ConnectError, Gap
from tests.harness import Agent, Launcher, eventually

if TYPE_CHECKING:
    from collections.abc import Callable

DEADLINE_S = 60.0
ROOT = Path(__file__).resolve().parent.parent.parent
CLIENTS = dict(
    re.findall(
        r"<!-- client: (\w+) -->\n```\w+\n(.*?)```", (ROOT / "docs/reference/monitor-bus.md").read_text(), re.DOTALL
    ),
    node=(ROOT / "examples/monitoring/bus.js").read_text(),
)
"""The clients that the documentation shows, by language."""

NODE_MODULES = os.environ.get("SERFMP_NODE_MODULES", "")
"""Where the npm packages `zeromq` and `@msgpack/msgpack` are."""


def addresses(agent: Agent) -> tuple[str, str]:
    with Client(str(agent.options.rpc)) as client:
        return client.bus()


def until(monitor: BusMonitor, condition: Callable[[BusMessage | Gap], object], what: str) -> list[BusMessage | Gap]:
    """All messages up to the one that the condition holds for."""
    seen: list[BusMessage | Gap] = []

    def look() -> bool:
        item = monitor.next(1.0)
        if item is not None:
            seen.append(item)
        return item is not None and bool(condition(item))

    eventually(look, DEADLINE_S, what)
    return seen


def topics(items: list[BusMessage | Gap]) -> list[str]:
    return [item.topic for item in items if isinstance(item, BusMessage)]


@pytest.mark.integration
def test_a_new_monitor_gets_metrics_of_all_processes_every_second(launch: Launcher) -> None:
    one = launch.serfmp("one")
    with BusMonitor(*addresses(one)) as monitor:
        assert {row["name"] for row in monitor.processes} >= {"agent", "gossip", "detector", "rpc"}
        assert all(row["pss"] for row in monitor.processes)
        names = {f"serfmp.loop.late_ms.{row['name']}" for row in monitor.processes}
        gauges: list[set[str]] = []

        def enough(item: BusMessage | Gap) -> bool:
            if isinstance(item, BusMessage) and item.topic == "metric.values":
                gauges.append(set(item.body["gauges"]))
            return len(gauges) == 10

        until(monitor, enough, "ten messages of figures")
    # Every second. Without a monitor, only one message in five would have those of a process.
    assert [name for name in sorted(names) if sum(name in message for message in gauges) < 5] == []


@pytest.mark.integration
@pytest.mark.smoke
def test_a_monitor_follows_members_events_probes_handlers_and_restarts(launch: Launcher) -> None:
    one = launch.serfmp("one", handlers=["user:deploy=exit 3"], extra=["-disable-coalescing"])
    with BusMonitor(*addresses(one)) as monitor:
        assert list(monitor.members) == ["one"]
        two = launch.serfmp("two", join=[one], tags={"role": "web"})
        seen = until(monitor, lambda item: getattr(item, "topic", "") == "probe.acked", "two was probed")
        assert {"member.row", "member.join"} <= set(topics(seen))
        row = monitor.members["two"]
        assert (row["status"], row["tags"], row["address"]) == ("alive", {"role": "web"}, two.bind.host)
        assert row["probe"]["timed"]

        with Client(str(one.options.rpc)) as client:
            client.event("deploy", b"v1")
        seen = until(monitor, lambda item: getattr(item, "topic", "") == "handler.ended", "the handler ended")
        event = next(item for item in seen if isinstance(item, BusMessage) and item.topic == "user.deploy")
        assert "log.info" in topics(seen)
        assert (event.ltime, event.body["payload"], event.node) == (1, b"v1", "one")
        ended = seen[-1]
        assert isinstance(ended, BusMessage)
        assert (ended.body["code"], ended.body["error"]) == (3, "exit status 3")
        until(monitor, lambda _: monitor.handlers and monitor.handlers[0]["failed"] == 1, "the table tells it")
        until(monitor, lambda _: monitor.counters.get("serf.events.deploy") == 1, "it was counted")

        processes = {row["name"]: row for row in monitor.processes}
        assert {"agent", "gossip", "detector", "rpc", "worker-0"} <= set(processes)
        os.kill(processes["worker-0"]["pid"], signal.SIGKILL)
        seen = until(monitor, lambda item: getattr(item, "topic", "") == "process.started", "it is started again")
        assert "process.ended" in topics(seen)
        # Its own end is a gap, behind which everything is whole again.
        os.kill(processes["rpc"]["pid"], signal.SIGKILL)
        seen = until(monitor, lambda item: isinstance(item, Gap), "the gap is reported")
        assert seen[-1] == Gap("", 0)
        assert set(monitor.members) == {"one", "two"}

        two.kill()
        seen = until(monitor, lambda item: getattr(item, "topic", "") == "suspicion.dead", "two has failed")
        found = topics(seen)
        assert {"suspicion.suspected", "probe.failed", "member.failed"} <= set(found)
        until(monitor, lambda _: monitor.members["two"]["status"] == "failed", "the table says so")
        until(monitor, lambda _: "invocations" in monitor.queues, "the new rpc has the gauges of the workers")


def run(command: list[str], agent: Agent) -> subprocess.Popen[str]:
    environment = {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "EVENTS": addresses(agent)[0],
        "SERF_RPC_ADDR": str(agent.options.rpc),
        "NODE_PATH": NODE_MODULES,
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
    }
    return subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, env=environment, cwd=ROOT, start_new_session=True
    )


@pytest.mark.integration
def test_the_clients_in_the_documentation_receive_an_event(launch: Launcher, tmp_path: Path) -> None:
    one = launch.serfmp("one")
    commands = {"bus": [sys.executable, "-m", "serfmp", "bus", "-follow", "user.", "metric."]}
    programs = {"shell": ["/bin/sh"], "node": ["node"]}
    for language, code in CLIENTS.items():
        program = tmp_path / language
        program.write_text(code)
        commands[language] = [*programs[language], str(program), *(addresses(one) if language == "node" else ())]
    if not NODE_MODULES:
        del commands["node"]
    lines: dict[str, str] = {}
    with contextlib.ExitStack() as stack:
        clients = {language: stack.enter_context(run(command, one)) for language, command in commands.items()}
        for client in clients.values():
            stack.callback(os.killpg, client.pid, signal.SIGKILL)  # with the programs of a shell
        for client in clients.values():
            read(client)
        with Client(str(one.options.rpc)) as rpc:
            rpc.event("deploy", b"v1")
        for language, client in clients.items():
            while "user.deploy" not in lines.get(language, ""):
                lines[language] = read(client)
    assert json.loads(lines["bus"])["body"]["payload"] == "v1"
    if not NODE_MODULES:
        pytest.skip("all but node: set SERFMP_NODE_MODULES to where the npm packages zeromq and @msgpack/msgpack are")


def read(client: subprocess.Popen[str]) -> str:
    assert client.stdout is not None
    line = client.stdout.readline()
    assert line, "it has ended"
    return line


def test_all_clients_in_the_documentation_are_tested() -> None:
    assert set(CLIENTS) == {"shell", "node"}


@pytest.mark.integration
def test_an_agent_that_has_stopped_is_an_error(launch: Launcher) -> None:
    agent = launch.serfmp("one")
    command = [sys.executable, "-m", "serfmp", "bus", "-follow", f"-rpc-addr={agent.options.rpc}", "user"]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as follower,
        BusMonitor(*addresses(agent), topics=["user"]) as monitor,
    ):

        def is_following() -> bool:
            agent.event("deploy")
            assert follower.stdout is not None
            return bool(select.select([follower.stdout], [], [], 0)[0])

        eventually(is_following, DEADLINE_S, "the command prints an event")
        agent.kill()
        with pytest.raises(ConnectError, match="waiting for a snapshot"):
            for _item in monitor:
                pass
        output, _ = follower.communicate(timeout=DEADLINE_S)
    assert follower.returncode == 1
    assert "Error reading the monitor bus: timed out after" in output


def test_a_missing_bus_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConnectError, match=f"timed out after 0.1 s waiting for the monitor bus at ipc://{tmp_path}/e"):
        BusMonitor(f"ipc://{tmp_path}/e", f"ipc://{tmp_path}/s", limit_s=0.1)


@pytest.mark.integration
@pytest.mark.root
def test_only_the_group_can_open_the_sockets(launch: Launcher, tmp_path: Path) -> None:
    config = tmp_path / "agent.json"
    config.write_text('{"monitor_group": "nogroup"}')
    one = launch.serfmp("one", extra=[f"-config-file={config}"])
    events, snapshot = (address.removeprefix("ipc://") for address in addresses(one))
    one.share_runtime_directory()
    code = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"

    def connect(path: str, group: int) -> int:
        done = subprocess.run(
            ["/usr/bin/python3", "-c", code, path],
            check=False,
            stderr=subprocess.DEVNULL,
            extra_groups=[],
            user=65534,
            group=group,
            cwd="/",
        )
        return done.returncode

    member = 65534
    assert [connect(path, member) for path in (events, snapshot)] == [0, 0]
    assert connect(events, 65533)
    private = Path(events).resolve().parents[1] / "bus" / "consumers.1"
    assert private.exists()
    assert connect(str(private), member)


@pytest.mark.integration
@pytest.mark.parametrize(("group", "text"), [("no-such-group", "there is no group 'no-such-group' on this host")])
def test_an_unknown_group_is_refused(launch: Launcher, tmp_path: Path, group: str, text: str) -> None:
    config = tmp_path / "agent.json"
    config.write_text(json.dumps({"monitor_group": group}))
    one = launch.serfmp("one", extra=[f"-config-file={config}"], wait=False)
    assert one.wait_exit(DEADLINE_S) == 1
    assert text in one.log()
    assert not psutil.pid_exists(one.pid)


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.parametrize("settings", ["{}", '{"monitor_group": "daemon"}'])
def test_a_user_without_permission_is_told_so(launch: Launcher, tmp_path: Path, settings: str) -> None:
    (tmp_path / "agent.json").write_text(settings)
    one = launch.serfmp("one", extra=[f"-config-file={tmp_path}/agent.json"])
    bus = addresses(one)
    if "monitor_group" in settings:
        one.share_runtime_directory()
    BusMonitor(*bus).close()
    os.seteuid(65534)
    try:
        with pytest.raises(ConnectError, match=r"permission denied: .* needs root \(sudo\)"):
            BusMonitor(*bus)
    finally:
        os.seteuid(0)
