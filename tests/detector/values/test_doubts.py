"""When an agent may say that a key does not exist, in simulated clusters."""

import pytest

from serfmp.detector.effects import SendPacket
from serfmp.detector.serf.search import EAGER_PERIODS
from serfmp.detector.values.doubts import WITNESS_TIME, WITNESSES
from serfmp.model.requests import SetValueRequest
from serfmp.model.values import VALUES_DOUBT_TABLE, ValuesDoubt
from serfmp.sim.cluster import Cluster
from tests.detector.values.test_retained import NOBODY, ask, start, values


def doubt(host):
    return host.core.table(VALUES_DOUBT_TABLE)[""]


def is_sure(*hosts):
    return all(doubt(host) == ValuesDoubt() for host in hosts)


def test_the_only_agent_with_orchestration_is_sure_alone_and_among_others():
    cluster = Cluster(1)
    only = cluster.add("only", orchestration=True)
    assert is_sure(only)
    plain = cluster.add("plain")
    joiner = cluster.add("joiner", orchestration=True, seeds=NOBODY)
    cluster.run(60)
    assert doubt(joiner) == ValuesDoubt("the agent has not joined its cluster", is_partial=True)
    cluster.join(joiner, plain)
    cluster.run(1)
    assert "has not reached the seed" in doubt(joiner).reason
    cluster.run(EAGER_PERIODS)
    assert is_sure(joiner)


@pytest.mark.parametrize("end", ["seed", "write", "time"])
def test_new_nodes_that_reach_only_each_other_wait_for_a_silent_seed(end):
    cluster, (old,) = start(1)
    ask(cluster, old, SetValueRequest("theirs", b"1"))
    one, two = (cluster.add(name, seeds=NOBODY) for name in ("one", "two"))
    cluster.join(one, two)
    cluster.join(two, one)
    cluster.run(60)
    assert all("has not reached the seed" in doubt(host).reason for host in (one, two))
    if end == "seed":
        cluster.join(one, old)
    elif end == "write":
        ask(cluster, one, SetValueRequest("own", b"1"))
    assert cluster.run_until(lambda: is_sure(one, two), EAGER_PERIODS if end == "time" else 5)
    assert list(values(two)) == {"seed": ["theirs"], "write": ["own"], "time": []}[end]


@pytest.mark.parametrize(("count", "seconds"), [(2, 1), (5, 2), (2 * WITNESSES, WITNESS_TIME + 3)])
def test_a_new_cluster_becomes_sure_and_then_stops_asking(count, seconds):
    cluster = Cluster(1, orchestration=True)
    hosts = cluster.add_joined(count)
    cluster.run(seconds)
    assert is_sure(*hosts)
    before = cluster.counters["user streams"]
    cluster.run(15)
    assert cluster.counters["user streams"] == before


@pytest.mark.parametrize("keys", ["", "ab"])
def test_a_newcomer_becomes_sure_without_any_digest(keys):
    cluster, (seed,) = start(1)
    for key in keys:
        ask(cluster, seed, SetValueRequest(key, b"1"))
    perform = cluster.perform

    def drop_digests(host, effect):
        if not (isinstance(effect, SendPacket) and b"digest" in b"".join(effect.parts)):
            perform(host, effect)

    cluster.perform = drop_digests
    newcomer = cluster.add("new", seeds=NOBODY)
    cluster.join(newcomer, seed)
    assert cluster.run_until(lambda: is_sure(newcomer), 5)
    assert sorted(values(newcomer)) == list(keys)


def test_a_doubt_and_its_end_survive_the_detector_and_a_partial_map_survives_the_agent():
    cluster, (seed,) = start(1)
    ask(cluster, seed, SetValueRequest("theirs", b"1"))
    host = cluster.add("new", seeds=NOBODY)
    ask(cluster, host, SetValueRequest("own", b"1"))

    def restart():
        cluster.run(1)
        cluster.crash(host)
        cluster.replace_agent(host)

    cluster.kill(host)
    assert doubt(host).is_partial
    restart()
    assert doubt(host).is_partial
    cluster.join(host, seed)
    assert cluster.run_until(lambda: is_sure(host), 2)
    cluster.crash(seed)
    cluster.run(60)
    cluster.kill(host)
    assert is_sure(host)
    restart()
    assert doubt(host) == ValuesDoubt("the agent has not joined its cluster", is_partial=False)


def test_a_newcomer_whose_only_peer_fails_stays_in_doubt():
    cluster, (seed,) = start(1)
    ask(cluster, seed, SetValueRequest("a", b"1"))
    plain = cluster.add("plain", orchestration=False)
    cluster.join(plain, seed)
    cluster.run(5)
    cluster.crash(seed, silent=True)
    newcomer = cluster.add("new")
    cluster.join(newcomer, plain)
    cluster.run(60)
    assert "have failed" in doubt(newcomer).reason
