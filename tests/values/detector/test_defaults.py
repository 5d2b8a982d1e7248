"""A write with `-if-missing` never replaces a real write."""

import pytest

from serfmp.model.requests import NOT_WRITTEN, SetValueRequest
from tests.values.detector.test_key_value_store import ask, start, values

DEFAULT = SetValueRequest("a", b"default", is_default=True)


@pytest.mark.parametrize("lead", [0, 86400], ids=["right clock", "fast clock"])
@pytest.mark.parametrize("was_deleted", [False, True])
@pytest.mark.parametrize("real", [b"1", b"2", b"3", b"4"])  # equal versions would be decided by the hash
def test_a_later_default_loses_to_a_write_across_a_partition(was_deleted, lead, real):
    cluster, (writer, other) = start(2)
    other.clock_offset += lead
    if was_deleted:
        ask(cluster, other, SetValueRequest("a", None))
        cluster.run(5)
    cluster.network.partition([writer.name], [other.name])
    ask(cluster, writer, SetValueRequest("a", real))
    cluster.run(1)
    assert ask(cluster, other, DEFAULT).value != NOT_WRITTEN
    assert values(other) == {"a": b"default"}
    cluster.network.heal()
    cluster.run(30)
    assert values(writer) == values(other) == {"a": real}


def test_a_default_is_not_written_behind_a_write_of_the_same_commit():
    cluster, (host,) = start(1)
    cluster.request(host, SetValueRequest("a", b"real"))
    assert ask(cluster, host, DEFAULT).value == NOT_WRITTEN
    cluster.run(1)
    assert values(host) == {"a": b"real"}


def test_a_default_for_a_deleted_key_reaches_all_members():
    cluster, hosts = start(3)
    for request in SetValueRequest("a", b"real"), SetValueRequest("a", None), DEFAULT:
        ask(cluster, hosts[0], request)
        cluster.run(5)
    assert [values(host) for host in hosts] == [{"a": b"default"}] * 3
