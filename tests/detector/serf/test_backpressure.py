"""Backpressure: which answers wait, for how long, and that floods arrive."""

import re

import pytest

from serfmp.detector.effects import Count
from serfmp.detector.journal import Recovered
from serfmp.model.requests import CoordinateRequest, EventRequest
from serfmp.wire.serf_messages import UserEvent
from tests.detector.rig import Rig
from tests.harness.agents import ROOT
from tests.harness.floods import Flood

EVENT = EventRequest("load", bytes(400), coalesce=False)


def rig_with(peers):
    rig = Rig(coordinates=True)
    for number in range(peers):
        rig.alive(f"peer-{number}")
    return rig


def send(rig, numbers, request=EVENT):
    """Return how many of the requests are answered immediately."""
    for number in numbers:
        rig.core.request(("rpc", 1, number), request, rig.now)
    return len(rig.answers())


def test_answers_after_a_large_burst_wait_at_most_a_second_and_are_counted():
    rig = rig_with(4)
    assert send(rig, range(2000)) == 2000
    waiting = 1000 - send(rig, range(2000, 3000))
    assert rig.effects.count(Count("serfmp.gossip.backpressure")) == waiting > 900
    rig.pass_time(1)
    assert [answer.error for answer in rig.answers()] == [""] * waiting


def test_local_delivery_errors_and_other_requests_do_not_wait():
    rig = rig_with(4)
    send(rig, range(2500))
    rig.core.request(("rpc", 1, 2500), EVENT, rig.now)
    assert [event.name for event in rig.events()] == ["load"]
    assert send(rig, [2501], EventRequest("large", bytes(600), coalesce=False)) == 1
    assert send(rig, [2502], CoordinateRequest("peer-0")) == 1


def relaying(count):
    rig = rig_with(4)
    for ltime in range(1, count):
        rig.serf(UserEvent(ltime, "load", bytes(400), coalesce=False))
    return rig


def test_during_the_flood_of_another_node_clients_wait_only_for_local_events():
    rig = relaying(3000)
    assert send(rig, [0, 1]) == 1
    rig.pass_time(0.02)
    assert len(rig.answers()) == 1


def test_events_of_other_nodes_use_up_the_budget_when_the_queue_is_nearly_full():
    assert send(relaying(3200), [0]) == 0


@pytest.mark.parametrize("failed", [0, 3])
def test_an_agent_without_live_peers_does_not_wait(failed):
    rig = rig_with(failed)
    for number in range(failed):
        rig.dead(f"peer-{number}", sender=f"peer-{number}")
    assert send(rig, range(3000)) == 3000


def test_a_restarted_detector_answers_waiting_requests_without_sending_their_events_again():
    rig = rig_with(4)
    answered = send(rig, range(2500))
    successor = Rig(Recovered.read(rig.saved.items()), 2, rig.now)
    assert send(successor, range(answered, 2500)) == 2500 - answered > 0
    assert Count("serf.events") in rig.effects
    assert Count("serf.events") not in successor.effects


@pytest.mark.long
@pytest.mark.parametrize(
    ("size", "senders", "clients", "budget_mib", "lowest_rate", "longest_wait"),
    [
        (5, 1, 1, 1, 280, 0.02),
        pytest.param(2, 1, 1, 1, 2000, 0.002, marks=pytest.mark.release),
        pytest.param(5, 1, 150, 1, 280, 1.001, marks=pytest.mark.release),
        pytest.param(9, 1, 1, 2, 500, 0.02, marks=pytest.mark.release),
        pytest.param(9, 1, 1, 16, 500, 0.02, marks=pytest.mark.release),
    ],
)
def test_clients_that_never_pause_reach_every_member(size, senders, clients, budget_mib, lowest_rate, longest_wait):
    flood = Flood(size, gossip_budget=budget_mib << 20)
    flood.begin(flood.members[:senders] * clients, 8000, 400)
    rate, lost = flood.finish()
    assert lost <= 0.001
    assert rate >= lowest_rate
    assert max(flood.waits) <= longest_wait


@pytest.mark.long
@pytest.mark.release
def test_five_hosts_that_each_offer_2500_events_a_second_lose_no_more_than_documented():
    flood = Flood(5)
    flood.begin(flood.members, 8000, 400)
    rate, lost = flood.finish()
    page = (ROOT / "docs/internals/performance.md").read_text()
    (documented,) = re.findall(r"the worst member misses ([\d.]+) % of 8,000", page)
    assert round(100 * lost, 2) <= float(documented)
    assert rate >= 280
    assert max(flood.waits) <= 1.001


@pytest.mark.long
def test_five_hosts_that_each_offer_500_events_a_second_reach_every_member():
    flood = Flood(5)
    flood.round_trip_s = 1 / 500
    flood.begin(flood.members, 8000, 400)
    rate, lost = flood.finish()
    assert lost <= 0.001
    assert rate >= 280
    assert max(flood.waits) <= 1.001


@pytest.mark.long
@pytest.mark.parametrize(("senders", "clients"), [(1, 6000), (5, 1)])
def test_every_sender_warns_of_a_burst_that_backpressure_cannot_slow(senders, clients):
    flood = Flood(5)
    flood.begin(flood.members[:senders] * clients, 6000, 400)
    flood.finish()
    for host in flood.members[:senders]:
        assert any("Event queue is full" in line for line in host.logs)
