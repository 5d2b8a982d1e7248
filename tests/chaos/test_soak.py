"""Under steady load, memory, descriptors, threads, queues and ack delays do not grow, and the agent drops no event."""

import math
import statistics
import time
from typing import NamedTuple

import psutil
import pytest

from serfmp.client import Client
from tests.harness import AnswerRecord, eventually, holds_throughout
from tests.harness.cluster import find_failed, find_unhealthy, start_mixed
from tests.harness.files import lines
from tests.harness.gossip_capture import LATE_S, Watch
from tests.harness.load import HANDLED, EventLoad, Repeater, find_repeated
from tests.harness.resources import pss_mb, quantile

pytestmark = [pytest.mark.integration, pytest.mark.interop, pytest.mark.release]
DEADLINE_S = 60.0

GOSSIP_MISSES = 0.005
"""Share of events that may miss a member. Gossip picks three peers at random, and with the guest there are four."""


class Sample(NamedTuple):
    at: float
    memory: float
    descriptors: int
    threads: int
    longest_queue: int


def list_processes(agent):
    return [psutil.Process(pid) for role, pids in agent.pids_by_role().items() if role != "other" for pid in pids]


def take_sample(agent):
    processes = list_processes(agent)
    with Client(str(agent.options.rpc)) as client:
        queues = [int(client.stats()["serf"][f"{kind}_queue"]) for kind in ("intent", "event", "query")]
        queues.append(sum(handler.queued + handler.running for handler in client.handlers()))
    descriptors, threads = sum(p.num_fds() for p in processes), sum(p.num_threads() for p in processes)
    return Sample(time.monotonic(), pss_mb(agent.pid), descriptors, threads, max(queues))


@pytest.mark.timeout(900)
@pytest.mark.quiet
@pytest.mark.parametrize(
    ("seconds", "growth"),
    [pytest.param(40, math.inf, id="short"), pytest.param(600, 0.05, id="ten-minutes", marks=pytest.mark.soak)],
)
def test_under_steady_load_nothing_grows_and_the_agent_drops_no_event(launch, tmp_path, seconds, growth):
    handled = tmp_path / "handled"
    handlers = [f"user:{HANDLED}=exec cat >> '{handled}'", "query:q=echo yes", "member-join,member-leave=cat"]
    agents = start_mixed(launch, handlers=handlers, extra=[f"-snapshot={tmp_path}/snapshot"])
    agent, peer = agents[:2]
    streams, processes, place = [agent.stream("user"), peer.stream("user")], list_processes(agent), launch.options("g")
    samples, queries = [], []

    def visit():
        with launch.serf("guest", bind=place.bind, rpc=place.rpc, join=[agent], profile="lan") as guest:
            holds_throughout(lambda: not guest.has_ended, 5, "the guest stays")
            guest.leave()
            guest.wait_exit(DEADLINE_S)

    with (
        Watch(agents, pinged=[agent]) as watch,
        EventLoad({agent: 20, peer: 20}) as load,
        Repeater(max(1 / 30, 4 / seconds), visit),
        Repeater(2, agent.connect().members),
        Repeater(0.2, lambda: queries.append(peer.client().query("q", timeout_s=2))),
        Repeater(1, lambda: samples.append(take_sample(agent))),
    ):
        holds_throughout(lambda: not find_failed(*agents), seconds, "no member fails", interval_s=5)

    def list_payloads(stream):
        return [payload for payload, _ in stream.user_events]

    def list_handled():
        return [line.encode() for line in lines(handled)]

    def is_complete():
        """Return whether all events that the agent has sent or received are on its stream, and were handled."""
        missed = load.find_lost(list_payloads(streams[0]))
        has_own = not any(sent.payload.startswith(agent.node.encode()) for sent in missed)
        has_received = len(streams[0].user_events) == agent.log().count("Received event: user-event")
        return has_own and has_received and all(sent in missed for sent in load.find_lost(list_handled(), HANDLED))

    def count_misses():
        return max(len(load.find_lost(list_payloads(stream))) for stream in streams)

    eventually(lambda: is_complete() and count_misses() <= GOSSIP_MISSES * len(load.sent), DEADLINE_S, "events arrive")
    assert [find_repeated(payloads) for payloads in (*map(list_payloads, streams), list_handled())] == [[], [], []]
    assert [sent for sent in load.sent if sent.error] == []
    for query in queries:
        query.wait_for(lambda record: record == AnswerRecord("response", agent.node, b"yes\n"), DEADLINE_S, "yes")
    assert (find_unhealthy(agents), list_processes(agent)) == ([], processes)

    # In the first half, buffers and allocators reach their size.
    warm, resting = samples[len(samples) // 2 :], take_sample(agent)
    slope = statistics.linear_regression([sample.at for sample in warm], [sample.memory for sample in warm]).slope
    assert slope * (warm[-1].at - warm[0].at) / warm[0].memory < growth
    # Running scripts and connections of peers change these numbers by chance.
    assert max(resting.descriptors - warm[0].descriptors, resting.threads - warm[0].threads) <= 4
    assert max(sample.longest_queue for sample in warm) <= 64
    acks = watch.latencies(agent)
    assert math.inf not in acks
    assert statistics.median(acks[len(acks) // 2 :]) < 2 * statistics.median(acks[: len(acks) // 2]) + 0.002
    assert quantile(acks, 0.99) < LATE_S


@pytest.mark.timeout(600)
def test_scripts_leave_no_descriptors_processes_or_memory_behind(launch, tmp_path):
    agent = launch.serfmp("one", handlers=[f"user:run=echo >> {tmp_path}/ran"] * 8, log_level="INFO")
    for _ in range(5000):  # the agent remembers the last 4096 events
        agent.event("unhandled")
    samples, pids = [], agent.pids_by_role()
    for scripts in range(2000, 20_001, 2000):
        for _ in range(2000 // 8):
            agent.event("run")
        eventually(lambda: len(lines(tmp_path / "ran")) == scripts, DEADLINE_S, "all have run")  # noqa: B023
        eventually(lambda: agent.pids_by_role() == pids, DEADLINE_S, "all have ended")
        processes = list_processes(agent)
        heap = sum(area.anonymous for process in processes for area in process.memory_maps())
        samples.append((scripts, heap, sum(process.num_fds() for process in processes)))
    scripts, heap, descriptors = zip(*samples[3:], strict=True)
    assert statistics.linear_regression(scripts, heap).slope <= 64 * len(processes)
    assert descriptors[-1] <= descriptors[0] + 1
