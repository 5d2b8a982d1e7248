"""What happens to the keys of a node that has missed more deletes than its cluster remembers."""

import pytest

from serfmp.model.requests import SetValueRequest
from serfmp.sim.cluster import Cluster
from serfmp.sim.network import Rule
from serfmp.values.messages import ValuesEntries, encode_values
from serfmp.values.value_map import PART_ENTRIES, TOMBSTONES_LIMIT
from serfmp.wire.messages import User
from tests.harness.tiers import long, long_after
from tests.values.detector.test_retained import ask, values


def start(count, seed=1):
    """Return a cluster whose first host has written the keys `kept` and `deleted`."""
    cluster = Cluster(seed, orchestration=True)
    hosts = []
    for number in range(count):
        hosts.append(cluster.add(f"n{number}"))
        cluster.join(hosts[-1], hosts[0])
        cluster.run(2)
    for key in "kept", "deleted":
        ask(cluster, hosts[0], SetValueRequest(key, b"1"))
    cluster.run(15)
    return cluster, hosts


def delete_many(cluster, host, peer):
    """Let a minute pass, and give `host` enough tombstones to replace all earlier ones."""
    cluster.run(70)
    writes = tuple((f"job{number}", int(cluster.now * 1000), host.name, None) for number in range(TOMBSTONES_LIMIT))
    for at in range(0, len(writes), PART_ENTRIES):
        cluster.forge(host, User(encode_values(ValuesEntries(peer.name, writes[at : at + PART_ENTRIES]))))
    cluster.run(15)


def settle(cluster):
    """Return the keys that have a value once all running agents agree."""
    hosts = cluster.running
    assert cluster.run_until(lambda: len({host.core.stats()["values_digest"] for host in hosts}) == 1, 120)
    return {key for key, value in values(hosts[0]).items() if value is not None}


@pytest.mark.parametrize("seed", long_after(1, range(4)))
@pytest.mark.parametrize("absence", ["off", long("closed"), long("partitioned"), long("off together")])
def test_a_deleted_key_stays_deleted(absence, seed):
    cluster, (first, second, *others) = start(4 if absence == "off together" else 3, seed)
    for host in others:
        if absence == "partitioned":
            cluster.network.partition([host.name], [first.name, second.name])
        else:
            cluster.crash(host)
    ask(cluster, first, SetValueRequest("deleted", None))
    ask(cluster, first, SetValueRequest("new", b"1"))
    delete_many(cluster, first, second)
    cluster.network.heal()
    for host in others if absence != "partitioned" else ():
        cluster.replace_agent(host)
        cluster.join(host, others[0] if host is not others[0] else first)
    if absence == "closed":
        cluster.run(0.001)
        cluster.network.filter([others[0].name], [first.name, second.name], udp=Rule.ACCEPT, tcp=Rule.RESET)
    assert settle(cluster) == {"kept", "new"}
    assert all(any("Dropped 1 key (deleted)" in line for line in host.logs) for host in others)


def test_the_last_copy_of_a_key_survives_if_the_other_hosts_lost_their_disks():
    cluster, (writer, survivor) = start(2)
    for host in writer, survivor:
        cluster.crash(host)
    first, second = cluster.add("new1"), cluster.add("new2")
    cluster.join(second, first)
    delete_many(cluster, first, second)
    cluster.replace_agent(survivor)
    cluster.join(survivor, first)
    assert settle(cluster) == {"kept", "deleted"}


def test_a_write_that_never_left_its_host_survives():
    cluster, (first, second, away) = start(3)
    cluster.network.partition([away.name], [first.name, second.name])
    ask(cluster, away, SetValueRequest("own", b"1"))
    cluster.crash(away)
    cluster.network.heal()
    delete_many(cluster, first, second)
    cluster.replace_agent(away)
    cluster.join(away, first)
    assert settle(cluster) == {"kept", "deleted", "own"}


@pytest.mark.long
def test_the_deletes_on_one_side_of_a_partition_remove_no_write_of_the_other_side():
    cluster, hosts = start(5)
    writer, *_, deleter, neighbor = hosts
    cluster.network.partition([host.name for host in hosts[:3]], [deleter.name, neighbor.name])
    ask(cluster, writer, SetValueRequest("new", b"1"))
    cluster.run(1)
    cluster.crash(writer)
    delete_many(cluster, deleter, neighbor)
    cluster.network.heal()
    assert settle(cluster) == {"kept", "deleted", "new"}
