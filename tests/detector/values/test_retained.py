"""Requests and messages of retained values, in simulated clusters."""

import pytest

from serfmp.detector.effects import SendPacket
from serfmp.detector.values.writes import QUEUED_LIMIT, WRITE_RATE
from serfmp.doctor.finding import Status
from serfmp.doctor.orchestration import diagnose_values
from serfmp.model.requests import AwaitValueRequest, SetValueRequest
from serfmp.model.value_status import Goal
from serfmp.model.values import NEEDS_ORCHESTRATION, VALUE_LIMIT
from serfmp.sim.cluster import Cluster
from serfmp.sim.invariants import Invariants
from serfmp.values.value_map import PART_ENTRIES, TOMBSTONES_LIMIT
from serfmp.wire.messages import User
from serfmp.wire.value_messages import ValuesEntries, encode_values

NOBODY = ("127.0.0.250",)
"""Seeds that never answer."""


def start(count):
    cluster = Cluster(1, invariants=Invariants(), orchestration=True)
    hosts = cluster.add_joined(count)
    assert cluster.run_until(cluster.is_whole, 60)
    cluster.run(5)
    return cluster, hosts


def ask(cluster, host, request):
    number = cluster.request(host, request)
    assert cluster.run_until(lambda: number in host.answers, 60)
    return host.answers[number]


def wait(cluster, host, version, timeout, goal=Goal.STORED):
    request = AwaitValueRequest("a", version, timeout, goal)
    return request.read_answer(ask(cluster, host, request).value)


def values(host):
    return {key: entry.value for key, entry in host.core.table("values").items()}


def test_a_small_value_spreads_without_a_connection_and_a_large_one_with():
    cluster, hosts = start(10)
    for value, needs_streams in (b"small", False), (bytes(VALUE_LIMIT), True):
        before = cluster.counters["user streams"]
        ask(cluster, hosts[0], SetValueRequest("a", value))
        assert cluster.run_until(lambda value=value: all(values(host) == {"a": value} for host in hosts), 0.5)
        assert (cluster.counters["user streams"] > before) == needs_streams


def test_no_value_makes_a_packet_too_large():
    cluster, hosts = start(2)
    sizes, perform = [], cluster.perform

    def record(host, effect):
        if isinstance(effect, SendPacket):
            sizes.append(sum(map(len, effect.parts)))
        perform(host, effect)

    cluster.perform = record
    for size in range(1280, 1400, 3):
        assert not ask(cluster, hosts[0], SetValueRequest("a", bytes(size))).error
        cluster.run(0.1)
    assert 1380 < max(sizes) < 1400


def test_a_newcomer_gets_a_full_map_once():
    cluster, hosts = start(5)
    for number in range(16):
        assert not ask(cluster, hosts[0], SetValueRequest(f"k{number}", bytes(VALUE_LIMIT))).error
        cluster.run(0.1)
    cluster.run(10)
    before = cluster.counters["user streams"]
    newcomer = cluster.add("new")
    cluster.join(newcomer, hosts[3])
    assert cluster.run_until(lambda: values(newcomer) == values(hosts[0]), 0.5)
    cluster.run(10)
    parts, haves = 4, 2 * len(hosts)
    assert cluster.counters["user streams"] - before <= parts + haves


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


def test_a_write_that_the_disk_refuses_changes_nothing():
    cluster, hosts = start(2)
    ask(cluster, hosts[0], SetValueRequest("a", b"1"))
    hosts[0].disk_fails_until = cluster.now + 1
    assert "a was not changed" in ask(cluster, hosts[0], SetValueRequest("a", b"2")).error
    cluster.run(30)
    assert values(hosts[0]) == values(hosts[1]) == {"a": b"1"}


def test_writes_above_the_rate_wait_in_order_until_the_queue_is_full():
    cluster, (host,) = start(1)
    numbers = [cluster.request(host, SetValueRequest("a", b"%d" % number)) for number in range(QUEUED_LIMIT + 1)]
    assert "wait for their turn" in host.answers[numbers.pop()].error
    cluster.run(1.05)
    assert sum(number in host.answers for number in numbers) == 2 * WRITE_RATE
    cluster.run(QUEUED_LIMIT / WRITE_RATE)
    assert not any(host.answers[number].error for number in numbers)
    assert values(host) == {"a": b"%d" % (QUEUED_LIMIT - 1)}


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
    assert ask(cluster, cluster.add("a"), SetValueRequest("a", b"")).error == NEEDS_ORCHESTRATION


@pytest.mark.parametrize(
    ("sender", "write", "refused"),
    [("stranger", ("a", 1, "w", b""), "0"), ("n1", ("../a", 1, "w", b""), "1"), ("n1", ("a", 2**62, "w", b""), "1")],
)
def test_an_invalid_entry_or_one_of_a_stranger_is_not_merged(sender, write, refused):
    cluster, hosts = start(2)
    cluster.forge(hosts[0], User(encode_values(ValuesEntries(sender, (write,)))))
    assert values(hosts[0]) == {}
    assert hosts[0].core.stats()["values_refused"] == refused


def warnings(host):
    found = [finding for finding in diagnose_values(host.core.stats()) if finding.status is Status.WARNING]
    return [line for line in host.logs if "WARN" in line], str(found) if found else ""


def test_a_version_in_the_future_is_reported_until_its_time_and_dates_no_other_key():
    cluster, (right, fast) = start(2)
    fast.clock_offset = 300.0
    ask(cluster, fast, SetValueRequest("a", None))
    cluster.run(1)
    assert ask(cluster, right, SetValueRequest("b", None)).value <= cluster.now * 1000
    cluster.kill(right)
    (line,), finding = warnings(right)
    assert "a by n1 is 5 minutes in the future" in line
    assert "a by n1 is 5 minutes in the future" in finding
    cluster.run(300)
    assert warnings(right) == ([line], "")


@pytest.mark.parametrize(("deletes", "is_revived"), [(TOMBSTONES_LIMIT - 2, False), (TOMBSTONES_LIMIT, True)])
def test_a_node_that_revives_a_key_is_named(deletes, is_revived):
    cluster, (stays, away, other) = start(3)
    ask(cluster, stays, SetValueRequest("old", b"1"))
    cluster.run(1)
    cluster.crash(away)
    version = ask(cluster, stays, SetValueRequest("old", None)).value
    later = tuple((f"k{number}", version + 1 + number, "n2", None) for number in range(deletes))
    for at in range(0, deletes, PART_ENTRIES):
        cluster.forge(stays, User(encode_values(ValuesEntries("n2", later[at : at + PART_ENTRIES]))))
    cluster.crash(other)
    cluster.replace_agent(away)
    cluster.join(away, stays)
    assert cluster.run_until(lambda: values(away) == values(stays), 60)
    lines, finding = warnings(stays)
    assert (values(stays)["old"] is not None, "deletes: old" in finding) == (is_revived, is_revived)
    assert any("Member n1 may revive deleted keys" in line for line in lines) == is_revived
    ask(cluster, stays, SetValueRequest("old", None))
    assert "old" not in warnings(stays)[1]
