"""Backpressure slows clients down, but makes no call fail."""

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from serfmp.client import AsyncClient, Client
from serfmp.io.rpc.event_rate import FREE_BURST
from tests.harness import eventually
from tests.harness.cluster import wait_alive

pytestmark = pytest.mark.integration


@pytest.fixture
def agent(launch, tmp_path):
    """Return an agent whose gossip is far behind, and carries about 20 events a second."""
    config = tmp_path / "agent.json"
    config.write_text('{"gossip_budget": 65536}')
    first = launch.serfmp("a", profile="lan", log_level="INFO", extra=[f"-config-file={config}"])
    wait_alive([first, *(launch.serfmp(name, profile="lan", log_level="INFO", join=[first]) for name in "bc")])
    for _ in range(3):
        pipeline(first, 1000)
    return first


def pipeline(agent, count):
    with agent.connect() as client:
        sequences = [client.send("event", {"Name": "load", "Payload": bytes(400)}) for _ in range(count)]
        client.wait(sequences[-1], 60)


def test_pipelined_calls_and_short_time_limits_do_not_time_out(agent):
    async def send_concurrently():
        async with AsyncClient(address) as client:
            await asyncio.gather(*(client.event("load", bytes(400), coalesce=False) for _ in range(500)))

    address = str(agent.options.rpc)
    asyncio.run(send_concurrently())
    pipeline(agent, 1000)
    with Client(address, limit_s=0.95) as client, ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: client.event("load", bytes(400), coalesce=False), range(40)))


@pytest.mark.release
@pytest.mark.quiet  # a sender floods only if its thread continues within 50 ms of each answer
def test_hundreds_of_waiting_senders_survive_a_killed_detector(agent):
    stream, killed, answered = agent.stream("user:job"), threading.Event(), [[] for _ in range(200)]
    (detector,) = agent.pids_by_role()["detector"]
    starting = threading.Lock()

    def send_one(client, sender):
        payload = b"%200d%200d" % (sender, len(answered[sender]))
        client.event("job", payload, coalesce=False)
        answered[sender].append(payload)

    def send(sender):
        # Only a connection that floods has to wait, and a shared client would spread the events over many.
        with Client(str(agent.options.rpc)) as client:
            with starting:  # if all threads competed for the GIL, none would be fast enough to flood
                for _ in range(FREE_BURST):
                    send_one(client, sender)
            while not killed.is_set():
                send_one(client, sender)

    def do_most_wait():
        streamed, counts = len(stream.user_events), [len(payloads) for payloads in answered]
        return min(counts) > FREE_BURST and streamed > sum(counts) + 150

    with ThreadPoolExecutor(len(answered)) as pool:
        senders = [pool.submit(send, sender) for sender in range(len(answered))]
        try:
            eventually(do_most_wait, 60, "answers wait")
            os.kill(detector, signal.SIGKILL)
        finally:
            killed.set()
    assert [sender.exception() for sender in senders] == [None] * len(senders)
    count = sum(map(len, answered))
    eventually(lambda: len(dict(stream.user_events)) == count, 60, "all events")
    assert len(stream.user_events) == count
