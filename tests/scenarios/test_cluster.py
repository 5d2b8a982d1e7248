"""Simulated networks and hosts behave like real ones."""

from __future__ import annotations

import pytest

from serfmp.detector.swim.node_table import NodeState
from serfmp.model.members import MemberStatus
from serfmp.model.requests import JoinRequest
from serfmp.wire.messages import Suspect
from tests.simulator.cluster import Cluster
from tests.simulator.host import SimulatedHost
from tests.simulator.invariants import Invariants
from tests.simulator.network import Conditions


def pair(seed: int = 1) -> tuple[Cluster, SimulatedHost, SimulatedHost]:
    cluster = Cluster(seed)
    one, other = cluster.add("one"), cluster.add("other")
    cluster.join(one, other)
    assert cluster.run_until(cluster.is_whole, 5)
    return cluster, one, other


@pytest.mark.parametrize(("silent", "text"), [(False, "connection refused"), (True, "i/o timeout")])
def test_a_host_without_an_agent_refuses_connections_and_a_lost_one_is_silent(silent: bool, text: str) -> None:
    cluster, one, other = pair()
    cluster.crash(other, silent)
    asked = cluster.join(one, other)
    assert cluster.run_until(lambda: asked in one.answers, 11)
    assert text in one.answers[asked].error


def test_a_cut_may_block_only_udp() -> None:
    cluster, one, other = pair()
    cluster.network.cut({"one"}, {"other"}, streams=False)
    cluster.network.cut({"other"}, {"one"}, streams=False)
    cluster.run(30)
    assert one.statuses() == other.statuses() == {"one": MemberStatus.ALIVE, "other": MemberStatus.ALIVE}
    assert any("Was able to connect to other over TCP" in line for line in one.logs)


def test_a_firewall_refuses_connections_in_one_direction() -> None:
    cluster, one, other = pair()
    cluster.network.refuse({"one"}, {"other"})
    refused, joined = cluster.join(one, other), cluster.join(other, one)
    assert cluster.run_until(lambda: joined in other.answers, 5)
    assert other.answers[joined].value == 1
    assert "connection refused" in one.answers[refused].error


def test_a_new_detector_handles_what_the_killed_one_had_not_acknowledged() -> None:
    cluster, one, other = pair()
    other.crash_after_batches = 1
    cluster.send_event(one, "deploy")
    asked = cluster.join(one, other)
    assert cluster.run_until(lambda: asked in one.answers, 5)
    assert one.answers[asked].value == 1
    assert other.generation == 2
    assert other.user_events() == [("deploy", b"")]


def test_a_paused_host_handles_its_input_before_it_accuses() -> None:
    cluster, one, other = pair()
    cluster.forge(one, Suspect(1, "other", "unknown"))
    cluster.network.conditions = Conditions(loss=1.0)
    cluster.run(3.9)
    record = one.running_core.swim.table.get("other")
    assert record is not None
    assert record.state is NodeState.SUSPECT
    one.pause(2.0)
    cluster.network.conditions = Conditions()
    cluster.forge(other, Suspect(1, "other", "unknown"))
    cluster.run(5)
    assert not any("Marking" in line for line in one.logs)
    assert one.statuses()["other"] is MemberStatus.ALIVE


def test_repeated_and_late_packets_change_nothing() -> None:
    cluster = Cluster(2, conditions=Conditions(duplicate=0.5, straggle=0.5, latest=3.0))
    hosts = cluster.add_joined(4)
    for number in range(20):
        cluster.send_event(hosts[number % 4], "e", str(number).encode())
        cluster.run(0.5)
    cluster.run(40)
    expected = sorted(("e", str(number).encode()) for number in range(20))
    assert all(sorted(host.user_events()) == expected for host in hosts)


def test_hosts_can_be_joined_by_name() -> None:
    cluster = Cluster(3)
    one, _ = cluster.add("one"), cluster.add("other")
    known, unknown = (cluster.request(one, JoinRequest((name,), replay=True)) for name in ("other", "unknown"))
    assert cluster.run_until(lambda: unknown in one.answers, 5)
    assert one.answers[known].value == 1
    assert "no such host" in one.answers[unknown].error


def test_a_suspended_host_may_be_declared_failed_after_its_gossip_process_was_replaced() -> None:
    cluster = Cluster(3, invariants=Invariants())
    victim, *others = cluster.add_joined(4)
    assert cluster.run_until(cluster.is_whole, 30)
    victim.suspend(60)
    cluster.restart_gossip(victim, 1.0)
    cluster.run(50)
    assert all(host.statuses()[victim.name] is MemberStatus.FAILED for host in others)
