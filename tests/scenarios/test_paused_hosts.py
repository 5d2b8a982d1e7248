"""The old list of a host that was paused revives no member that has left, and hides none that has returned."""

import pytest

from serfmp.model.events import EventKind
from serfmp.model.members import MemberStatus
from serfmp.model.requests import ForceLeaveRequest
from tests.harness.tiers import long_after
from tests.simulator.cluster import Cluster


def pause_during_a_leave(seed):
    """Return a cluster, the host that stays, one that is paused for 50 more seconds, and one that has left."""
    cluster = Cluster(seed)
    stays, paused, gone, *others = cluster.add_joined(4)
    assert cluster.run_until(cluster.is_whole, 30)
    cluster.run(10)
    cluster.network.partition([paused.name], [host.name for host in (stays, gone, *others)])
    paused.suspend(120)
    cluster.leave(gone)
    cluster.run(10)
    cluster.crash(gone)
    cluster.run(60)
    assert stays.running_core.swim.table.get(gone.name) is None
    return cluster, stays, paused, gone


@pytest.mark.parametrize("prunes", [False, True])
@pytest.mark.parametrize("seed", long_after(1, range(4)))
def test_a_member_that_has_left_stays_gone(seed, prunes):
    cluster, stays, paused, gone = pause_during_a_leave(seed)
    if prunes:
        cluster.request(stays, ForceLeaveRequest(gone.name, prune=True))
    joins = stays.member_events(EventKind.MEMBER_JOIN).count(gone.name)
    cluster.run(50)
    cluster.network.heal()
    cluster.join(paused, stays)
    cluster.run(60)
    assert stays.statuses()[paused.name] is MemberStatus.ALIVE
    assert stays.member_events(EventKind.MEMBER_JOIN).count(gone.name) == joins
    assert paused.statuses().get(gone.name) is not MemberStatus.ALIVE


def test_a_list_still_brings_back_a_member_that_runs_again():
    cluster, stays, paused, gone = pause_during_a_leave(1)
    cluster.run(50)
    cluster.network.heal()
    gone.start()
    cluster.join(paused, stays)
    assert cluster.run_until(lambda: stays.statuses()[gone.name] is MemberStatus.ALIVE, 5)
