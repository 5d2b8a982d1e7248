"""Requests and messages of the key-value store, in simulated clusters."""

import pytest

from serfmp.model.requests import AwaitValueRequest, JoinRequest, SetValueRequest
from serfmp.model.value_status import Goal
from serfmp.values.messages import ValuesEntries, encode_values
from serfmp.wire.address import to_text
from serfmp.wire.messages import User
from tests.simulator.cluster import Cluster, nth_address
from tests.simulator.invariants import Invariants

NOBODY = ("127.0.0.250",)
"""Seeds that never answer."""


def start(count):
    cluster = Cluster(1, invariants=Invariants(), orchestration=True)
    hosts = cluster.add_joined(count)
    assert cluster.run_until(cluster.is_whole, 60)
    cluster.run(5)
    return cluster, hosts


def add_first_seed(cluster):
    """Start a host that is one of its own seeds, and reaches no other."""
    seeds = (to_text(nth_address(len(cluster.hosts))), *NOBODY)
    host = cluster.add("first seed", seeds=seeds)
    cluster.request(host, JoinRequest(seeds, replay=False))
    return host


def ask(cluster, host, request):
    number = cluster.request(host, request)
    assert cluster.run_until(lambda: number in host.answers, 60)
    return host.answers[number]


def wait(cluster, host, version, timeout, goal=Goal.STORED):
    request = AwaitValueRequest("a", version, timeout, goal)
    return request.read_answer(ask(cluster, host, request).value)


def values(host):
    return {key: entry.value for key, entry in host.core.table("values").items()}


def test_a_wait_names_the_members_that_lack_the_write():
    cluster, hosts = start(4)
    version = ask(cluster, hosts[0], SetValueRequest("a", b"1")).value
    assert wait(cluster, hosts[0], version, 5.0).missing == ()
    hosts[2].disk_fails_until = cluster.now + 3
    version = ask(cluster, hosts[0], SetValueRequest("a", b"2")).value
    assert wait(cluster, hosts[0], version, 2.0).missing == ("n2",)
    assert "no space" in hosts[2].core.stats()["values_error"]
    assert wait(cluster, hosts[0], version, 10.0).missing == ()
    assert "values_error" not in hosts[2].core.stats()


def test_a_node_whose_write_is_replaced_logs_both_writers():
    cluster, hosts = start(2)
    ask(cluster, hosts[0], SetValueRequest("a", b"1"))
    ask(cluster, hosts[1], SetValueRequest("a", b"2"))
    cluster.run(1)
    (line,) = [line for line in hosts[0].logs if "Value a" in line]
    assert "by n1 replaces" in line
    assert line.endswith("by n0")


def test_an_agent_without_orchestration_names_the_setting():
    cluster = Cluster(1)
    assert (
        ask(cluster, cluster.add("a"), SetValueRequest("a", b"")).error
        == "no enabled feature of this agent handles SetValueRequest"
    )


@pytest.mark.parametrize(
    ("sender", "write", "refused"),
    [("stranger", ("a", 1, "w", b""), "0"), ("n1", ("../a", 1, "w", b""), "1"), ("n1", ("a", 2**62, "w", b""), "1")],
)
def test_an_invalid_entry_or_one_of_a_stranger_is_not_merged(sender, write, refused):
    cluster, hosts = start(2)
    cluster.forge(hosts[0], User(encode_values(ValuesEntries(sender, (write,)))))
    assert values(hosts[0]) == {}
    assert hosts[0].core.stats()["values_refused"] == refused
