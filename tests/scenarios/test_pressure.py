"""Pressure on a host, and a suspend of it, cause no wrong accusations."""

from __future__ import annotations

import pytest

from serfmp.model.core_config import LAN
from serfmp.model.members import MemberStatus
from tests.simulator.cluster import Cluster
from tests.simulator.host import SimulatedHost

HOSTS = 12
MINUTES = 3
SLOW_S = 1.6
"""Maximum seconds by which the starved host sends packets late: longer than a probe round."""


def cluster_of(seed: int) -> tuple[Cluster, list[SimulatedHost]]:
    cluster = Cluster(seed, LAN)
    hosts = cluster.add_joined(HOSTS)
    assert cluster.run_until(cluster.is_whole, 30)
    cluster.run(5)
    return cluster, hosts


def accusations(host: SimulatedHost) -> int:
    """Count the members that this host suspected."""
    return sum("has failed, no acks received" in line for line in host.logs)


def starved(seed: int, level: int) -> tuple[int, list[SimulatedHost]]:
    cluster, hosts = cluster_of(seed)
    cluster.network.slow["n0"] = SLOW_S
    # Without TCP, whose answers would prevent the suspicions.
    cluster.network.cut({"n0"}, {host.name for host in hosts[1:]}, loss=0.0)
    hosts[0].set_pressure(level)
    cluster.run(60 * MINUTES)
    return accusations(hosts[0]), hosts


@pytest.mark.long
def test_a_starved_node_accuses_fewer_members_if_it_knows_the_pressure() -> None:
    unaware, _ = starved(1, 0)
    aware, _ = starved(1, 3)
    assert unaware >= 8, "the scenario is hard enough"
    assert aware * 4 <= unaware, (aware, unaware)


@pytest.mark.long
def test_pressure_changes_only_the_score_of_its_own_node() -> None:
    _, hosts = starved(7, 3)
    assert hosts[0].running_core.stats()["health_score"] != "0"
    assert all(host.running_core.swim.awareness._pressure == 0 for host in hosts[1:])
    hosts[0].set_pressure(0)
    assert hosts[0].running_core.swim.awareness.score == hosts[0].running_core.swim.awareness._learned


@pytest.mark.parametrize("level", [0, 3])
def test_a_crash_is_detected_though_a_node_is_under_pressure(level: int) -> None:
    cluster, hosts = cluster_of(3)
    hosts[0].set_pressure(level)
    begun = cluster.now
    cluster.crash(hosts[-1])
    assert cluster.run_until(lambda: cluster.all_show(hosts[-1].name, MemberStatus.FAILED), 40)
    assert cluster.now - begun < 25


def suspended(seed: int, seconds: float) -> tuple[int, Cluster, list[SimulatedHost]]:
    """Suspend a host twice during a probe. Return how many members it accused afterwards."""
    cluster, hosts = cluster_of(seed)
    host = hosts[0]
    accused = 0
    for _ in range(2):
        end = cluster.now + 5
        while not host.running_core.outstanding_acks:
            assert cluster.scheduler.step(end)
        host.suspend(seconds)
        cluster.run(seconds)
        before = accusations(host)
        cluster.run(40)
        accused += accusations(host) - before
    return accused, cluster, hosts


@pytest.mark.parametrize("seconds", [3.0, 120.0])
@pytest.mark.long
def test_a_host_accuses_no_member_after_a_suspend(seconds: float) -> None:
    accused, cluster, hosts = suspended(5, seconds)
    assert accused == 0
    assert not any("Marking" in line for line in hosts[0].logs)
    alive = {host.name: MemberStatus.ALIVE for host in hosts}
    assert cluster.run_until(lambda: all(host.statuses() == alive for host in hosts), 30)
