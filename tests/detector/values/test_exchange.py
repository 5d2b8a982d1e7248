"""How values spread: by digests if they fit, and otherwise by TCP."""

from serfmp.detector.effects import SendPacket
from serfmp.model.requests import SetValueRequest
from serfmp.values.limits import VALUE_LIMIT
from tests.detector.values.test_retained import ask, start, values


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
