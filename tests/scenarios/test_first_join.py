"""Which events a lone agent passes on when it gets its first peers."""

import pytest

from serfmp.model.core_config import LAN, CoreConfig
from tests.simulator.cluster import Cluster
from tests.simulator.first_join import check_first_join
from tests.simulator.network import Conditions


def test_the_first_joiner_gets_old_events_only_with_replay():
    for seed in range(30):
        check_first_join(seed, LAN, Conditions(loss=0.1 * (seed % 3)))


@pytest.mark.parametrize("joins_itself", [True, False])
def test_an_event_that_a_new_host_sent_before_the_join_is_gossiped_to_its_cluster(joins_itself):
    cluster = Cluster(1)
    first, *others = cluster.add_joined(5)
    new = cluster.add("new")
    cluster.send_event(new, "booted")
    cluster.run(5)
    cluster.join(*((new, first) if joins_itself else (first, new)), replay=False)
    assert cluster.run_until(lambda: all(host.user_events() for host in others), 1)


def test_a_member_that_returns_to_a_lone_agent_gets_more_events_than_a_push_pull_carries():
    cluster = Cluster(1)
    one, other = cluster.add_joined(2)
    cluster.run(1)
    cluster.network.partition({one.name}, [other.name])
    cluster.run(90)
    count = CoreConfig("", b"", 0).event_replay + 10
    for number in range(count):
        cluster.send_event(one, "e", b"%d" % number)
    cluster.network.heal()
    cluster.join(other, one)
    assert cluster.run_until(lambda: len(other.user_events()) == count, 10)


def test_an_agent_with_peers_keeps_gossiping_its_events_when_a_new_host_joins():
    cluster = Cluster(1)
    first, other = cluster.add_joined(2)
    cluster.run(1)
    count = 60
    for number in range(count):
        cluster.send_event(first, "e", b"%400d" % number)
    new = cluster.add("new")
    number = cluster.join(new, first, replay=False)
    assert cluster.run_until(lambda: number in new.answers, 1)
    assert len(other.user_events()) < count  # the others are still queued
    assert cluster.run_until(lambda: len(other.user_events()) == count, 15)
