"""Values in memory, and clients that are created before there is an agent."""

import asyncio
import itertools

import pytest

from serfmp.client import (
    AgentError,
    ArgumentError,
    AsyncClient,
    Client,
    ConnectError,
    ConnectionLostError,
    UnsureError,
)
from tests.harness import eventually, holds_throughout
from tests.harness.registering import DEADLINE_S, connect, restart, start_registry

pytestmark = pytest.mark.integration

FLAGS = "-orchestration", "-standalone"


def await_values(mirror, expected):
    while mirror.doubt or mirror.copy() != expected:
        assert mirror.wait(DEADLINE_S), mirror


@pytest.mark.smoke
def test_a_mirror_follows_changes_and_keeps_the_last_values_while_the_agent_is_away(launch):
    agent = start_registry(launch, "a", *FLAGS)
    with connect(agent) as client:
        for key in ("app/kept", "app/deleted", "other"):
            client.set_value(key, b"1")
        mirror = client.mirror_values("app/")
        await_values(mirror, {"app/kept": b"1", "app/deleted": b"1"})
        assert (mirror.get("app/none", b"default"), "app/kept" in mirror, len(mirror)) == (b"default", True, 2)
        with pytest.raises(ArgumentError, match="'kept' is outside this mirror's prefix 'app/'"):
            mirror.get("kept")

        agent.kill()
        assert mirror.wait(DEADLINE_S)
        assert mirror.doubt == "not connected to the agent"
        assert (mirror["app/deleted"], mirror.get("app/none")) == (b"1", None)

        # The mirror cannot reach this agent, so it misses the changes.
        old = agent.options
        hidden = start_registry(launch, "a", *FLAGS, directory=old.directory)
        with connect(hidden) as writer:
            writer.delete_value("app/deleted")
            writer.set_value("app/new", b"2")
        hidden.kill()
        restart(launch, agent)
        await_values(mirror, {"app/kept": b"1", "app/new": b"2"})
        mirror.close()
        assert (mirror.doubt, list(mirror), mirror.wait()) == ("the mirror is closed", ["app/kept", "app/new"], False)


def test_a_rebuilt_agent_that_is_not_sure_deletes_no_value(launch):
    agent = start_registry(launch, "a", *FLAGS)
    with connect(agent) as client:
        client.set_value("kept", b"1")
        mirror = client.mirror_values()
        await_values(mirror, {"kept": b"1"})
        agent.kill()
        start_registry(launch, "a", "-orchestration", rpc=agent.options.rpc)
        eventually(lambda: "not sent" in mirror.doubt, DEADLINE_S, "the mirror has reached the new agent")
        holds_throughout(lambda: mirror.doubt and mirror["kept"], 0.5, "the value stays, with a doubt")


def test_a_lazy_client_begins_when_its_agent_starts(launch, loopback):
    address = loopback.endpoint()

    async def main():
        with Client(str(address), lazy=True, connect_wait_s=0) as client:
            other = AsyncClient(str(address), lazy=True, connect_wait_s=0)
            mirror, watch, me = client.mirror_values(), client.watch_values(), client.register("web", port=80)
            peers, async_mirror = client.watch_service("web"), await other.mirror_values()
            for read in (lambda: mirror.get("key"), mirror.copy, async_mirror.copy, lambda: peers.instances):
                with pytest.raises(UnsureError, match="not connected to the agent"):
                    read()
            with pytest.raises(ConnectionLostError, match=r"^cannot connect to the agent: .* refused$"):
                client.members()
            with pytest.raises(ConnectionLostError):
                await other.members()
            assert (type(me.error), type(watch.error)) == (ConnectError, ConnectionLostError)

            start_registry(launch, "a", *FLAGS, rpc=address)
            await other.set_value("key", b"1")
            await_values(mirror, {"key": b"1"})
            while async_mirror.doubt or not async_mirror:
                assert await async_mirror.wait(DEADLINE_S)
            assert watch.next_value(DEADLINE_S).value == client.get_value("key").value == async_mirror["key"]
            eventually(lambda: peers.instances, DEADLINE_S, "the instance is listed", ignoring=(UnsureError,))
            await other.close()

    asyncio.run(main())


def test_a_lazy_client_raises_if_its_agent_refuses_a_watch(launch):
    with Client(str(launch.serfmp("a").options.rpc), lazy=True) as client, pytest.raises(AgentError, match="orchestr"):
        client.mirror_values()


def test_a_watch_that_is_not_read_keeps_the_last_version_of_each_key(launch, monkeypatch):
    monkeypatch.setattr("serfmp.client.value_watch.BACKLOG", 8)
    with connect(start_registry(launch, "a", *FLAGS)) as client:
        client.set_value("first", b"1")
        watch = client.watch_values()
        for count in range(100):
            client.set_value("counter", b"%d" % count)
            if watch.dropped:
                break
        client.set_value("last", b"1")
        entries = list(itertools.takewhile(lambda entry: entry.key != "last", watch))
        assert {entry.key: entry.value for entry in entries} == {"first": b"1", "counter": b"%d" % count}
        assert len(entries) < watch.dropped
