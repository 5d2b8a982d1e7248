"""A host keeps its name when its address changes, and a clone does not get it."""

import pytest
from msgspec.structs import replace

from serfmp.model.core_config import LAN, WAN
from serfmp.model.events import EventKind
from serfmp.model.members import Lifecycle, MemberStatus
from serfmp.model.requests import RestartRequest
from serfmp.wire.address import MAPPED_PREFIX, to_text
from tests.harness.tiers import long, long_after
from tests.simulator.cluster import Cluster
from tests.simulator.network import Conditions

SEEDS = long_after(1, range(3))


def settled(seed, size=5, **options):
    cluster = Cluster(seed, **options)
    first, *_, last = cluster.add_joined(size)
    assert cluster.run_until(cluster.is_whole, 120)
    cluster.run(10)
    return cluster, first, last


def stop_for_a_restart(cluster, host):
    cluster.request(host, RestartRequest())
    cluster.run(0.3)
    cluster.crash(host)
    cluster.run(1)


def start_with_new_tags(cluster, host, peer, **settings):
    host.configure(replace(host.config, tags={"start": str(host.life)}, **settings))
    cluster.replace_agent(host)
    cluster.join(host, peer)


def is_known_to_all(cluster, host):
    views = [
        (member.status, to_text(member.address), member.tags)
        for other in cluster.running
        for member in other.core.members()
        if member.name == host.name
    ]
    return views == [(MemberStatus.ALIVE, host.endpoint[0], host.config.tags)] * len(cluster.hosts)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("keeps_old", [True, False])
@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({"size": 2}, 5),
        long({"size": 12}, 5),
        ({"resolve_name_conflicts": False}, 5),
        ({"conditions": Conditions(loss=0.1)}, 60),
        long({"profile": WAN, "conditions": Conditions(0.25, 0.3)}, 30),
    ],
)
def test_an_agent_that_restarts_with_another_address_keeps_its_name(seed, keeps_old, options, seconds):
    cluster, peer, host = settled(seed, **options)
    for _ in range(2):
        stop_for_a_restart(cluster, host)
        cluster.move(host, keeps_old=keeps_old)
        start_with_new_tags(cluster, host, peer)
        assert cluster.run_until(lambda: is_known_to_all(cluster, host), seconds)
        cluster.run(20)
        assert Lifecycle.SHUTDOWN not in host.lifecycles
        assert is_known_to_all(cluster, host)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("downtime", "seconds"), [(1, 5), (5, 40), (10, 40), (100, 5)])
def test_a_crashed_host_returns_with_its_second_address(seed, downtime, seconds):
    """Members ignore the leave of a failed node, so they accept its new address only when they have forgotten it."""
    cluster, peer, host = settled(seed)
    cluster.crash(host, silent=True)
    cluster.run(downtime)
    cluster.move(host, keeps_old=True)
    start_with_new_tags(cluster, host, peer)
    assert cluster.run_until(lambda: is_known_to_all(cluster, host), seconds)
    cluster.run(20)
    assert is_known_to_all(cluster, host)


@pytest.mark.parametrize("seed", SEEDS)
def test_pinning_and_unpinning_the_address_is_an_ordinary_restart(seed):
    cluster, peer, host = settled(seed)
    for address in (MAPPED_PREFIX + host.config.address, host.config.address):
        stop_for_a_restart(cluster, host)
        start_with_new_tags(cluster, host, peer, address=address)
        assert cluster.run_until(lambda: is_known_to_all(cluster, host), 5)
        cluster.run(10)
    for other in cluster.running:
        assert other.member_events(EventKind.MEMBER_FAILED) == other.member_events(EventKind.MEMBER_LEAVE) == []
        assert [line for line in other.logs if "conflict" in line.lower()] == []


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("resolves", [True, False])
@pytest.mark.parametrize("profile", [LAN, WAN])
def test_a_clone_does_not_displace_the_original(seed, resolves, profile):
    cluster, peer, original = settled(seed, profile=profile, resolve_name_conflicts=resolves)
    clone = cluster.add_rival(original.name)
    cluster.join(clone, peer)
    cluster.run(60)
    assert (Lifecycle.SHUTDOWN in clone.lifecycles) is resolves
    assert is_known_to_all(cluster, original)
    assert peer.member_events(EventKind.MEMBER_FAILED) == []
