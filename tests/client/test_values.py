"""Measure the key-value store and long responses through the clients, with real agents."""

from __future__ import annotations

import asyncio
import os
import signal
import time

import pytest

from serfmp.client import AgentError, AsyncClient, BusMonitor, Client
from serfmp.client.watch import MemberWatch
from tests.client.test_bus_monitor import until
from tests.harness import eventually

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0
LARGEST = bytes(range(256)) * 256
LARGEST_VALUE = LARGEST * 4


@pytest.fixture
def start(launch, tmp_path):
    """Provide a function that starts an agent with orchestration."""

    def start(name, **options):
        return launch.serfmp(name, extra=["-orchestration", f"-state-dir={tmp_path / name}"], **options)

    return start


def connect(agent):
    return Client(str(agent.options.rpc))


def test_without_orchestration_each_command_names_the_setting(launch):
    with connect(launch.serfmp("a")) as client:
        calls = client.get_value, client.list_values, client.watch_values, client.delete_value
        for call in (*calls, lambda key: client.set_value(key, b"")):
            with pytest.raises(AgentError, match="orchestration = true"):
                call("key")
        assert len(client.members()) == 1


def test_a_client_reads_its_writes_and_gets_errors_for_invalid_ones(start):
    with connect(start("a")) as client:
        versions = [client.set_value(key, value).version for key, value in (("b/large", LARGEST_VALUE), ("a", b""))]
        assert [(entry.key, entry.value, entry.writer) for entry in client.list_values()] == [
            ("a", b"", "a"),
            ("b/large", LARGEST_VALUE, "a"),
        ]
        assert client.list_values("b/") == (client.get_value("b/large"),)
        assert client.get_value("b/large").version == versions[0]
        assert client.delete_value("a").version > versions[1]
        assert (client.get_value("a"), client.list_values("a")) == (None, ())
        for call, error in (
            (lambda: client.get_value("../x"), "not a valid key"),
            (lambda: client.set_value("", b"x"), "not a valid key"),
            (lambda: client.set_value("a", LARGEST_VALUE + b"x"), "262145"),
            (lambda: client.set_value("a", b"x", wait_s=-100), "cannot wait -100 s"),
            (lambda: client.set_value("a", b"x", wait_s=float("inf")), "cannot wait inf s"),
            (lambda: client.set_value("a", b"x", wait_s=float("nan")), "cannot wait nan s"),
        ):
            with pytest.raises(AgentError, match=error):
                call()
        with pytest.raises(TypeError, match="must be bytes, not dict"):
            client.set_value("a", {"debug": 1})
        assert client.get_value("a") is None


def test_a_write_waits_for_the_members_and_names_those_that_lack_it(start):
    a = start("a", profile="wan")
    b = start("b", profile="wan", join=[a])
    a.wait_statuses({"a": "alive", "b": "alive"}, DEADLINE_S)

    async def write_and_watch():
        async with AsyncClient(str(a.options.rpc)) as writer, AsyncClient(str(b.options.rpc)) as reader:
            watch = await reader.watch_values("app/")
            await writer.set_value("other", b"0")
            assert (await writer.set_value("app/x", b"1", wait_s=DEADLINE_S)).missing == ()
            assert await watch.next_record(DEADLINE_S) == await writer.get_value("app/x")
            b.pause_tree()
            assert (await writer.delete_value("app/x", wait_s=0.3)).missing == ("b",)
            b.resume_tree()
            assert (await watch.next_record(DEADLINE_S)).value is None

    asyncio.run(write_and_watch())


def test_a_watch_of_the_cluster_follows_values_across_a_restart_of_rpc(start):
    agent = start("a")
    with connect(agent) as client, BusMonitor(*client.bus()) as monitor:
        client.set_value("old", b"123")
        until(monitor, lambda _: monitor.values.get("old", {}).get("size") == 3, "the bus shows the value")
        watch = MemberWatch(lambda: connect(agent))
        watch.connect()
        watch.refresh()
        assert list(watch.values()) == ["old"]
        client.set_value("new", b"4")
        client.delete_value("old")
        until(monitor, lambda _: list(monitor.values) == ["new"], "the bus shows the deletion")

    def has(*keys):
        if watch.wait(time.monotonic() + 0.1):
            watch.refresh()
        return watch.is_connected and sorted(watch.values()) == list(keys)

    eventually(lambda: has("new"), DEADLINE_S, "the watch has the changes")
    assert watch.take_value_changes() == {"old", "new"}
    os.kill(agent.pids_by_role()["rpc"][0], signal.SIGKILL)
    with connect(agent.wait_answering()) as client:
        assert client.get_value("new").value == b"4"
        client.set_value("newer", b"5")
    eventually(lambda: has("new", "newer"), DEADLINE_S, "the watch has connected again")
    watch.close()


@pytest.mark.parametrize("kind", ["serfmp", pytest.param("serf", marks=pytest.mark.interop)])
def test_a_client_sends_a_long_response_only_if_it_asks_to(launch, kind):
    responder = launch.serfmp("a")
    asker = getattr(launch, kind)("b", join=[responder])
    responder.wait_statuses({"a": "alive", "b": "alive"}, DEADLINE_S)
    with connect(responder) as client, connect(asker) as asking:
        stream = client.stream("query:dump")
        answers = asking.query("dump", timeout_s=DEADLINE_S)
        query = stream.next_event(DEADLINE_S)
        for payload, limit in ((LARGEST, 0), (LARGEST, 2000), (LARGEST + b"x", 1 << 20)):
            with pytest.raises(AgentError, match="exceeds"):
                client.respond(query, payload, response_limit=limit)
        client.respond(query, LARGEST, response_limit=len(LARGEST))
        assert answers.next_answer(DEADLINE_S).payload == LARGEST
