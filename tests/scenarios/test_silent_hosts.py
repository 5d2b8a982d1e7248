"""How soon all agents find a lost host silent, so that DNS avoids it, and that they find no live host silent."""

import statistics
from random import Random

import pytest

from serfmp.detector.effects import RowChanged
from serfmp.model.stale_view import SILENT_TABLE
from serfmp.wire.messages import Suspect
from tests.simulator.large_cluster import LargeCluster
from tests.simulator.network import Conditions

SIZES = [5, pytest.param(50, marks=pytest.mark.long), pytest.param(500, marks=pytest.mark.release)]


class WatchedCluster(LargeCluster):
    """Counts each case in which an agent finds a running member silent."""

    def __init__(self, seed, size):
        super().__init__(seed, size, dns_addr="127.0.0.1:8600")

    def observe(self, host, effect):
        super().observe(host, effect)
        if isinstance(effect, RowChanged) and effect.table == SILENT_TABLE and effect.row is not None:
            self.counters["live but silent"] += self.hosts[effect.key].core is not None


def time_losses(size, count):
    """Yield the seconds until all agents find a lost host silent. A cluster loses at most a fifth of its hosts."""
    rng, per_cluster = Random(size), size // 5
    for number in range(count):
        if number % per_cluster == 0:
            cluster = WatchedCluster(number, size)
        cluster.run(rng.random())
        lost = rng.choice(cluster.running)
        cluster.crash(lost, silent=True)
        cluster.expect(lost.name)
        yield cluster.wait(30)
        assert not cluster.counters["live but silent"]


@pytest.mark.parametrize("size", SIZES)
def test_all_agents_find_a_lost_host_silent_within_two_and_a_half_seconds(size):
    assert statistics.median(time_losses(size, 19)) < 2.5


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("conditions", [Conditions(loss=0.05), Conditions(0.125, 0.125)], ids=["loss", "distance"])
def test_no_live_host_is_silent_at_five_percent_loss_or_a_round_trip_of_250_ms(size, conditions):
    """Such a network causes about one false suspicion in 30,000 probes, so the test adds its own."""
    cluster, rng = WatchedCluster(0, size), Random(size)
    cluster.network.conditions = conditions
    for _ in range(10):
        accuser, suspect = rng.sample(cluster.running, 2)
        local = suspect.running_core.swim.local
        refutations = local.refutations
        cluster.forge(accuser, Suspect(local.incarnation, suspect.name, accuser.name))
        cluster.run(2 + rng.random())
        assert local.refutations > refutations
    assert not cluster.counters["live but silent"]
