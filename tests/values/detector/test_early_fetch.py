"""Reads on an agent that waits for its first health check, in simulated clusters."""

import pytest
from msgspec.structs import replace

from serfmp.model.doubt import START_TIME
from serfmp.model.members import MemberStatus
from serfmp.model.owned_tags import LocalService
from serfmp.model.requests import HealthRequest, SetValueRequest
from tests.simulator.cluster import Cluster
from tests.values.detector.test_initial_sync import doubt, is_sure
from tests.values.detector.test_retained import NOBODY, ask, values

CHECKED = (LocalService("web", 80, is_checked=True),)
PASSING = HealthRequest(("web",), (), 600.0)


def may_read(host):
    return not doubt(host).forbids(is_empty=True, is_list=True)


def start_with_a_check(cluster, host):
    host.configure(replace(host.config, seeds=NOBODY, services=CHECKED))
    cluster.replace_agent(host)


def miss_a_write(stop=Cluster.crash):
    """Return a cluster, a live peer, and a stopped host that has stored an outdated value."""
    cluster = Cluster(1, orchestration=True)
    peer, host = cluster.add_joined(2)
    ask(cluster, peer, SetValueRequest("a", b"old"))
    cluster.run(5)
    stop(cluster, host)
    cluster.run(60)
    ask(cluster, peer, SetValueRequest("a", b"new"))
    cluster.run(5)
    return cluster, peer, host


@pytest.mark.parametrize("stop", [Cluster.crash, Cluster.leave])
def test_a_first_check_reads_the_current_value_before_the_agent_announces_itself(stop):
    cluster, peer, host = miss_a_write(stop)
    start_with_a_check(cluster, host)
    cluster.join(host, peer)
    assert cluster.run_until(lambda: may_read(host), 1)
    assert values(host) == {"a": b"new"}
    cluster.run(1)
    assert peer.statuses()[host.name] is not MemberStatus.ALIVE
    ask(cluster, host, PASSING)
    assert cluster.run_until(lambda: peer.statuses()[host.name] is MemberStatus.ALIVE, 1)
    assert [member.tags["svc.web"] for member in peer.core.members() if member.name == host.name] == ["80"]
    assert cluster.run_until(lambda: is_sure(host), 1)


def test_a_new_host_reads_before_its_first_check_has_ended():
    cluster, peer, _ = miss_a_write()
    host = cluster.add("new", seeds=NOBODY, services=CHECKED)
    cluster.join(host, peer)
    assert cluster.run_until(lambda: may_read(host), 1)
    assert values(host) == {"a": b"new"}


def test_the_store_stays_current_during_a_slow_check_and_writes_wait_for_the_join():
    cluster, peer, host = miss_a_write()
    start_with_a_check(cluster, host)
    cluster.join(host, peer)
    write = cluster.request(host, SetValueRequest("b", b"own"))
    cluster.run(1)
    ask(cluster, peer, SetValueRequest("a", b"newer"))
    assert cluster.run_until(lambda: values(host) == {"a": b"newer"}, 2)
    assert write not in host.answers
    ask(cluster, host, PASSING)
    assert cluster.run_until(lambda: values(peer).get("b") == b"own", 2)


def test_a_seed_without_orchestration_names_a_source_and_gets_no_message_about_values():
    cluster, peer, host = miss_a_write()
    seed = cluster.add("plain", orchestration=False)
    cluster.join(seed, peer)
    cluster.run(5)
    start_with_a_check(cluster, host)
    cluster.join(host, seed)
    assert cluster.run_until(lambda: may_read(host), 1)
    assert values(host) == {"a": b"new"}
    cluster.run(10)
    assert not [line for line in seed.logs if "unknown type" in line]


def test_reads_keep_waiting_if_the_only_source_is_starting_too():
    cluster, peer, host = miss_a_write()
    seed = cluster.add("plain", orchestration=False)
    cluster.join(seed, peer)
    cluster.run(5)
    cluster.network.partition({peer.name}, {seed.name})
    for one in peer, host:
        start_with_a_check(cluster, one)
    cluster.join(host, seed)
    assert not cluster.run_until(lambda: may_read(host), START_TIME - 1)


def test_the_member_list_for_a_fetch_comes_without_user_events():
    cluster, peer, host = miss_a_write()
    cluster.send_event(peer, "deploy", b"an old payload")
    cluster.run(1)
    sent, perform = [], cluster.perform
    cluster.perform = lambda sender, effect: (sent.append(repr(effect)), perform(sender, effect))
    start_with_a_check(cluster, host)
    cluster.join(host, peer)
    assert cluster.run_until(lambda: may_read(host), 1)
    assert not [effect for effect in sent if "an old payload" in effect]
