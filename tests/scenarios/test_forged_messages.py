"""Forged messages have no lasting effect, though each member gets one."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from serfmp.detector.swim.local_node import INCARNATION_COUNT
from serfmp.model.members import MemberStatus
from serfmp.wire.messages import Alive, Dead, Message, Suspect
from tests.harness.tiers import long, long_after
from tests.simulator.cluster import PORT, Cluster
from tests.simulator.host import SimulatedHost

VERSIONS = bytes((1, 5, 2, 2, 5, 5))
ELSEWHERE = bytes((127, 66, 0, 1))
NODES = 12


def joined(seed: int, nodes: int = NODES) -> tuple[Cluster, SimulatedHost, list[SimulatedHost]]:
    """Return a cluster that has run for a minute, one of its hosts, and the others."""
    cluster = Cluster(seed)
    victim, *others = cluster.add_joined(nodes)
    assert cluster.run_until(lambda: agree(others, victim), 30)
    cluster.run(60)
    return cluster, victim, others


def agree(others: list[SimulatedHost], victim: SimulatedHost) -> bool:
    """Whether all others show the victim alive at its address."""
    for host in others:
        record = host.running_core.swim.table.get(victim.name)
        if host.statuses().get(victim.name) is not MemberStatus.ALIVE:
            return False
        if record is None or record.address != victim.config.address:
            return False
    return True


def stolen(name: str, incarnation: int = 99) -> Alive:
    return Alive(incarnation, name, ELSEWHERE, PORT, b"", VERSIONS)


ATTACKS: dict[str, Callable[[str], list[Message]]] = {
    "far accusations": lambda name: [Suspect(far, name, "x") for far in (1 << 17, 1 << 31, INCARNATION_COUNT - 1)],
    "far deaths": lambda name: [Dead(far, name, "x") for far in (1 << 17, 1 << 31, INCARNATION_COUNT - 1)],
    "a forged death": lambda name: [Dead(5, name, "x")],
    "a forged leave": lambda name: [Dead(5, name, name)],
    "a forged leave and a theft": lambda name: [Dead(5, name, name), stolen(name)],
}


@pytest.mark.long
@pytest.mark.parametrize("everywhere", [long(False), True])
@pytest.mark.parametrize("attack", ATTACKS)
def test_a_member_is_back_within_two_seconds_and_stays(attack: str, everywhere: bool) -> None:
    cluster, victim, others = joined(3)
    for host in others if everywhere else others[:1]:
        for message in ATTACKS[attack](victim.name):
            cluster.forge(host, message)
    cluster.run(2.0 if "theft" in attack else 1.0)
    for _ in range(60):
        assert agree(others, victim)
        cluster.run(1.0)


def test_the_owner_of_a_name_gets_it_back_from_an_invented_address() -> None:
    cluster, victim, others = joined(4)
    cluster.leave(victim)
    cluster.run(10)
    cluster.crash(victim)
    cluster.forge(others[0], stolen(victim.name))
    cluster.run(5)
    cluster.replace_agent(victim)
    cluster.join(victim, others[0])
    assert cluster.run_until(lambda: agree(others, victim), 5)
    cluster.run(30)
    assert agree(others, victim)
    assert victim.lifecycles == []


def test_an_incarnation_that_rose_far_during_a_partition_heals() -> None:
    cluster, victim, others = joined(5)
    cluster.network.partition([victim.name], [host.name for host in others])
    for far in (1 << 20, 1 << 30):
        victim.running_core.swim.local.refute(far)
    cluster.run(120)
    cluster.network.heal()
    assert cluster.run_until(lambda: agree(others, victim), 120)


@pytest.mark.long
@pytest.mark.parametrize("absence", [0.1, 3, 15, 120])
@pytest.mark.parametrize("nodes", [2, 3, long(NODES)])
@pytest.mark.parametrize("seed", [6, 7])
def test_a_member_that_failed_is_accepted_at_another_address_within_seconds(
    absence: float, nodes: int, seed: int
) -> None:
    cluster, victim, others = joined(seed, nodes)
    cluster.crash(victim)
    cluster.run(absence)
    cluster.move(victim)
    cluster.replace_agent(victim)
    cluster.join(victim, others[0])
    assert cluster.run_until(lambda: agree(others, victim), 8)
    cluster.run(30)
    assert agree(others, victim)
    assert victim.lifecycles == []


@pytest.mark.parametrize("seed", long_after(2, range(10)))
def test_a_member_at_a_new_address_wins_the_vote(seed: int) -> None:
    """An agent of Serf starts the vote when it joins, and ends without a majority (see `Conflicts`)."""
    cluster, victim, others = joined(seed, 4)
    cluster.crash(victim)
    cluster.run(0.1)
    cluster.move(victim)
    cluster.replace_agent(victim)
    cluster.join(victim, others[0])
    cluster.run(30)
    assert any("majority in name conflict resolution" in line for line in victim.logs)
    assert victim.lifecycles == []
    assert agree(others, victim)


@pytest.mark.long
@pytest.mark.parametrize("trouble", ["loss", "a pause", "no UDP", "no direct packets"])
def test_a_living_member_in_trouble_keeps_its_name(trouble: str) -> None:
    cluster, victim, others = joined(7)
    one, rest = [victim.name], [host.name for host in others]
    if trouble == "loss":
        cluster.network.cut(one, rest, loss=0.2, streams=False)
    elif trouble == "no UDP":
        cluster.network.cut(one, rest, streams=False)
    elif trouble == "no direct packets":
        cluster.network.partition(one, rest[:1])
    for second in range(60):
        if trouble == "a pause" and second % 10 == 0:
            victim.pause(1.5)
        for host in others:
            cluster.forge(host, stolen(victim.name))
        cluster.run(1.0)
        for host in others:
            record = host.running_core.swim.table.get(victim.name)
            assert record is not None
            assert record.address == victim.config.address, second
