"""How soon each side of a partition judges its view correctly. docs/internals/fault-tests.md has the results."""

from collections import defaultdict
from random import Random

import pytest

from serfmp.detector.effects import MemberChanged, RowChanged
from serfmp.model.members import MemberStatus
from serfmp.model.stale_view import COMPLETENESS_TABLE
from serfmp.model.staleness import Staleness
from tests.harness.tiers import long, release, soak
from tests.simulator.large_cluster import LargeCluster
from tests.simulator.network import Conditions

LIMIT_S = 300.0
"""Maximum seconds of a partition."""

STEP_S = 0.1


class Partition(LargeCluster):
    """A cluster that notes the verdicts and the doubts of each agent."""

    def __init__(self, seed, size):
        self.failed, self.stale, self.ever_stale = defaultdict(set), set(), set()
        super().__init__(seed, size)
        self.ever_stale.clear()

    def observe(self, host, effect):
        match effect:
            case MemberChanged(member) if member.status is MemberStatus.FAILED:
                self.failed[host.name].add(member.name)
            case RowChanged(table, _, row) if table == COMPLETENESS_TABLE:
                self.stale.discard(host.name)
                if row.staleness is not Staleness.NONE:
                    self.stale.add(host.name)
                    self.ever_stale.add(host.name)


def measure(seed, few, size, loss):
    """Return the longest time for which an agent of the group had an empty service, and the stale agents of the rest.

    Any member may have the only instance of a service. So a service counts as empty whenever the agent has declared a
    member on the other side failed, and considers its view current.
    """
    cluster = Partition(seed, size)
    group = set(Random(seed).sample(sorted(cluster.hosts), few))
    rest = cluster.hosts.keys() - group
    cluster.network.conditions = Conditions(loss=loss)
    cluster.network.partition(group, rest)
    empty, end = dict.fromkeys(group, 0.0), cluster.now + LIMIT_S

    def run_until(condition):
        while cluster.now < end and not condition():
            cluster.run(STEP_S)
            for name in group - cluster.stale:
                empty[name] += STEP_S * bool(cluster.failed[name] & rest)

    run_until(lambda: all(group <= cluster.failed[name] for name in rest))
    for name in sorted(rest):  # the group cannot notice that, and the simulation is much faster
        cluster.crash(cluster.hosts[name], silent=True)
    run_until(lambda: all(2 * len(cluster.failed[name] & rest) > size for name in group))
    assert all(cluster.failed[name] & rest for name in group)
    return max(empty.values()), cluster.ever_stale & rest


def list_cases():
    """Yield twenty seeds for each size. Most seeds of the largest are only for the table in the manual."""
    for few, size in ((3, 30), (5, 100), (10, 300)):
        for number in range(20):
            tier = long if (size, number) == (30, 0) else soak if size == 300 and number > 1 else release
            yield tier(few, size, number)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("loss", [0.0, 0.3])
@pytest.mark.parametrize(("few", "size", "number"), list(list_cases()))
def test_a_small_group_soon_serves_the_last_known_instances_and_the_majority_does_not(few, size, number, loss):
    empty_s, stale = measure(number, few, size, loss)
    print(f"{few} of {size}, loss {loss}, seed {number}: empty for {empty_s:.1f} s")  # noqa: T201  shown by -rP
    assert empty_s <= 5
    assert len(stale) <= (1 if loss else 0)  # by chance, an agent can lose nearly all answers to its probes
