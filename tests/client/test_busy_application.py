"""`AsyncClient` in an application that fills the default thread pool, and cancels calls at any moment."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from serfmp.client import AsyncClient
from serfmp.client.asyncio_threads import run_in_thread
from serfmp.io.rpc.commands import STREAM_LIMIT
from tests.harness import Launcher, eventually
from tests.harness.addresses import LoopbackAllocator
from tests.harness.registering import DEADLINE_S, connect, start_registry

TTL = {"ttl": "1h"}


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    with LoopbackAllocator() as loopback, Launcher(tmp_path_factory.mktemp("agents"), loopback) as launch:
        yield start_registry(launch, "a", "-orchestration", "-standalone")


def run(agent, talk):
    """Run `talk(client)` while the application's job occupies the only thread of the default pool."""

    async def main():
        loop, released = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        loop.run_in_executor(None, released.wait)
        try:
            async with asyncio.timeout(DEADLINE_S), AsyncClient(str(agent.options.rpc)) as client:
                await talk(client)
        finally:
            released.set()

    asyncio.run(main())


async def cancel_after(steps, awaitable):
    """Cancel a call after this many iterations of the event loop. Return its result if it was faster, or None."""
    task = asyncio.ensure_future(awaitable)
    loop = asyncio.get_running_loop()

    def count_down(left):
        loop.call_soon(count_down, left - 1) if left else task.cancel()

    count_down(steps)
    await asyncio.wait([task])
    return None if task.cancelled() else task.result()


def wait_until_nothing_is_left(agent):
    def list_connections():
        port = int(str(agent.options.rpc).rpartition(":")[2])
        return [one for one in psutil.Process().net_connections("tcp") if one.raddr and one.raddr.port == port]

    eventually(lambda: not list_connections(), DEADLINE_S, "all connections are closed")
    with connect(agent) as observer:
        eventually(lambda: not observer.registrations(), DEADLINE_S, "all instances are deregistered")


@pytest.mark.integration
@pytest.mark.smoke
def test_no_call_waits_for_the_default_pool(agent):
    async def talk(client):
        async with client.register("web", check=TTL) as own, client.watch_service("web"), client.mirror_values():
            assert await own.heartbeat()
            await (await client.watch_values()).close()

    run(agent, talk)


@pytest.mark.integration
def test_a_cancelled_subscription_is_ended_in_the_agent(agent):
    async def talk(client):
        for steps in [1, 2, 3, 5, 8, 13] + [1] * STREAM_LIMIT:
            for subscribe in client.monitor, client.stream:
                if records := await cancel_after(steps, subscribe()):
                    await cancel_after(1, records.close())
        # The agent allows one monitor and `STREAM_LIMIT` streams on a connection.
        await client.monitor()
        assert len([await client.stream() for _ in range(STREAM_LIMIT)]) == STREAM_LIMIT

    run(agent, talk)


@pytest.mark.integration
@pytest.mark.parametrize("steps", [1, 2, 4])
def test_cancelled_starts_and_closes_leave_no_connection_or_instance(agent, steps):
    referenced = []  # the garbage collector would close what the client has left open

    async def talk(_client):
        client = await AsyncClient(str(agent.options.rpc)).connect()  # `async with` would close it a second time
        referenced.append(other := AsyncClient(str(agent.options.rpc)))
        if await cancel_after(steps, other.connect()):
            await other.close()
        referenced.extend([client, client.register("early"), client.watch_service("web"), client.mirror_values()])
        for starting in (*referenced[2:], client.watch_values()):
            await cancel_after(steps, starting)
        both = await asyncio.gather(*(client.register(name, check=TTL) for name in ("one", "two")))
        referenced.extend(both)
        for own in both:
            assert await own.heartbeat()
            await cancel_after(steps, own.heartbeat())
        await cancel_after(steps, both[0].close())
        await cancel_after(steps, client.close())

    run(agent, talk)
    wait_until_nothing_is_left(agent)


@pytest.mark.integration
def test_cancelled_heartbeats_neither_pile_up_nor_overwrite_a_later_one(agent):
    async def talk(client):
        async with client.register("web", check=TTL) as own:
            assert await own.heartbeat()
            rpc = psutil.Process(next(iter(agent.pids_by_role()["rpc"])))
            rpc.suspend()
            try:
                for _ in range(30):
                    await cancel_after(2, own.heartbeat("passing"))
                threads = [one for one in threading.enumerate() if one.name == "asyncio call of serfmp"]
                last = asyncio.ensure_future(own.heartbeat("critical"))
            finally:
                rpc.resume()
            assert await last
            assert len(threads) <= 2  # one may be that of the first heartbeat, which is about to exit
            assert [check.state for one in await client.registrations() for check in one.checks] == ["critical"]

    run(agent, talk)


def test_at_the_thread_limit_a_call_uses_an_idle_thread_of_the_default_pool(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        pooled = await asyncio.to_thread(threading.get_ident)
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            assert await run_in_thread(threading.get_ident) == pooled

    asyncio.run(main())


ABANDONS_ITS_TASK = """
import asyncio, sys
from serfmp.client import AsyncClient

async def main():
    async with AsyncClient(sys.argv[1]) as client, client.register("web"):
        loop.stop()
        await asyncio.Event().wait()

loop = asyncio.new_event_loop()
task = loop.create_task(main())
loop.run_forever()
loop.close()
"""


@pytest.mark.integration
def test_a_program_exits_after_closing_its_loop_inside_a_registration(agent):
    subprocess.run([sys.executable, "-c", ABANDONS_ITS_TASK, str(agent.options.rpc)], timeout=DEADLINE_S, check=True)
    wait_until_nothing_is_left(agent)
