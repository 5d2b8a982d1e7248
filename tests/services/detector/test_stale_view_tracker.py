"""What the core of a balancer's agent answers for `web` and `db` while it loses and finds the other members."""

import pytest
from msgspec import structs

from serfmp.model.members import MemberStatus
from serfmp.model.requests import ForceLeaveRequest
from serfmp.model.services.answers import find_last_known
from serfmp.model.services.instances import ServiceState, instances_of
from serfmp.model.stale_view import COMPLETENESS_TABLE, GRACE, LOST_TABLE, NEW_TIME, Statement
from serfmp.model.staleness import Staleness
from serfmp.wire.snapshot import SnapshotState
from tests.harness.tiers import long, long_after
from tests.simulator.cluster import Cluster
from tests.simulator.network import Rule

WEB, DB = {"svc.web": "80"}, {"svc.db": "5432"}
TIMEOUT = 120.0
SEEDS = 10
CUTS = {"dropped": (Rule.DROP, Rule.DROP), "like a crash": (Rule.REJECT, Rule.RESET)}


class Site:
    def __init__(self, seed, tags=(WEB, WEB, DB), own=None, timeout=TIMEOUT):
        self.cluster = cluster = Cluster(seed)
        self.others = [cluster.add(f"n{number}", tags=each) for number, each in enumerate(tags)]
        self.balancer = cluster.add("balancer", tags=own or {})
        self.restart(has_state_dir=True, last_list_timeout=timeout)
        for host in (*self.others[1:], self.balancer):
            cluster.join(host, self.others[0])
        cluster.run(10)

    def restart(self, snapshot=(), **config):
        self.cluster.crash(self.balancer)
        self.balancer.configure(structs.replace(self.balancer.config, **config))
        self.balancer.snapshot = SnapshotState()
        self.balancer.snapshot.alive.update({host.name: "{}:{}".format(*host.endpoint) for host in snapshot})
        self.cluster.replace_agent(self.balancer)

    def cut(self, udp=Rule.DROP, tcp=Rule.DROP):
        own, others = ["balancer"], [host.name for host in self.others]
        self.cluster.network.filter(own, others, udp, tcp)
        self.cluster.network.filter(others, own, udp, tcp)

    @property
    def completeness(self):
        return self.balancer.core.table(COMPLETENESS_TABLE)[""]

    def answer(self, service):
        members = list(self.balancer.core.members())
        kept = find_last_known(members, self.balancer.core.table(LOST_TABLE).values())
        found = [one for member in (*members, *kept) for one in instances_of(member)]
        return {one.node for one in found if one.service == service and one.state is ServiceState.PASSING}

    def is_ever_empty(self, seconds):
        return self.cluster.run_until(lambda: not self.answer("web") or not self.answer("db"), seconds)


@pytest.mark.parametrize("seed", long_after(1, range(5)))
@pytest.mark.parametrize("cut", CUTS)
@pytest.mark.parametrize("tags", [(WEB | DB,), (WEB, DB), long((WEB, WEB, WEB, DB, {}))], ids=len)
def test_no_service_is_empty_at_any_time_of_a_cut_and_of_its_end(tags, cut, seed):
    site = Site(seed, tags)
    before = site.answer("web")
    site.cut(*CUTS[cut])
    assert not site.is_ever_empty(100)
    assert (site.completeness.staleness, site.answer("web")) == (Staleness.PARTITIONED, before)
    site.cluster.network.heal()
    assert not site.is_ever_empty(15)
    assert (site.completeness.staleness, site.balancer.core.table(LOST_TABLE)) == (Staleness.NONE, {})
    assert sum("last known instances" in line for line in site.balancer.logs) == 2


@pytest.mark.parametrize("seed", long_after(2, range(SEEDS)))
@pytest.mark.parametrize("silent", [False, True], ids=["crash", "lost host"])
@pytest.mark.parametrize("tags", [(WEB, DB), (WEB, WEB, DB)], ids=len)
def test_a_failure_that_another_member_could_see_empties_the_service_at_once(tags, silent, seed):
    site = Site(seed, tags)
    site.cluster.crash(site.others[-1], silent)
    assert site.cluster.run_until(lambda: site.balancer.statuses()[site.others[-1].name] is MemberStatus.FAILED, 60)
    assert (site.answer("db"), site.completeness.staleness) == (set(), Staleness.NONE)


def test_an_own_passing_instance_replaces_the_lost_ones():
    site = Site(1, (WEB, WEB | DB), own=WEB)
    site.cut()
    site.cluster.run(60)
    assert (site.answer("web"), site.answer("db")) == ({"balancer"}, {"n1"})


@pytest.mark.parametrize("interruption", [None, "detector", "agent"])
def test_a_last_list_ends_at_its_timeout_whatever_restarts(interruption):
    site = Site(2, (WEB, DB))
    site.cut()
    site.cluster.run(60)
    if interruption == "detector":
        site.cluster.kill(site.balancer)
    elif interruption == "agent":
        site.restart()
    assert not site.is_ever_empty(TIMEOUT - 65)
    site.cluster.run(30)  # the time counts from each verdict
    assert site.answer("web") == site.answer("db") == set()


def test_without_a_timeout_no_list_is_kept():
    site = Site(3, (WEB, DB), timeout=0.0)
    site.cut()
    site.cluster.run(60)
    assert (site.answer("web"), site.completeness.staleness) == (set(), Staleness.NONE)


def test_a_member_that_died_during_the_cut_is_dropped_soon_after_its_end():
    site = Site(4, (WEB, DB))
    site.cut()
    site.cluster.run(60)
    site.cluster.crash(site.others[1], silent=True)
    site.cluster.network.heal()
    site.cluster.run(GRACE + 10)
    assert (site.answer("web"), site.answer("db"), site.completeness.staleness) == ({"n0"}, set(), Staleness.NONE)


@pytest.mark.long
def test_a_restart_changes_no_answer_and_then_only_empty_services_keep_their_lists():
    site = Site(5, own=WEB)
    site.cut()
    site.restart(site.others)
    assert (site.answer("web"), site.answer("db")) == ({"balancer", "n0", "n1"}, {"n2"})
    site.cluster.run(GRACE + 1)
    assert (site.answer("web"), site.answer("db"), site.completeness.allows(Statement.ALL_SERVICES)) == (
        {"balancer"},
        {"n2"},
        True,
    )
    site.cluster.run(10 * TIMEOUT)
    assert (site.answer("db"), site.completeness.staleness) == (set(), Staleness.NONE)
    assert site.balancer.core.stats()["unreached"] == "n0 n1 n2"


@pytest.mark.parametrize("has_state_dir", [True, False])
def test_a_restarted_agent_is_in_a_minority_until_the_members_that_no_other_one_knows_are_removed(has_state_dir):
    site = Site(6, (WEB, DB, {}))
    for host in site.others:
        site.cluster.crash(host, silent=True)
    site.cluster.replace_agent(site.others[0])
    if not has_state_dir:
        site.balancer.files.clear()
    site.restart(site.others, has_state_dir=has_state_dir)
    site.cluster.run(30)
    assert (site.answer("db"), site.completeness.staleness) == (
        {"n1"} if has_state_dir else set(),
        Staleness.PARTITIONED,
    )
    assert site.completeness.reason == "the agent has lost contact with 2 members (n1, n2), and may be partitioned"
    site.cluster.request(site.balancer, ForceLeaveRequest("n2", prune=False))
    site.cluster.run(1)
    assert (site.answer("db"), site.completeness.staleness) == (set(), Staleness.NONE)


@pytest.mark.parametrize("removal", ["failed", "pruned"])
def test_an_agent_that_returns_to_a_majority_is_sure(removal):
    site = Site(11)
    site.cluster.crash(site.balancer)
    site.cluster.crash(site.others[2])
    site.cluster.run(20)
    if removal == "pruned":
        site.cluster.request(site.others[0], ForceLeaveRequest("n2", prune=True))
        site.cluster.run(5)
    site.restart(site.others)
    site.cluster.run(GRACE + 0.6 if removal == "pruned" else 0.5)
    assert (site.answer("db"), site.completeness.staleness) == (set(), Staleness.NONE)


@pytest.mark.parametrize("interruption", [None, "detector", "agent"])
def test_a_fleet_that_replaces_its_hosts_one_by_one_is_never_in_a_minority(interruption):
    site = Site(12, (WEB, WEB), timeout=600.0)
    for number in range(4):
        site.cluster.crash(site.others.pop(0))
        assert not site.cluster.run_until(lambda: site.completeness.reason, 10)
        site.others.append(site.cluster.add(f"new{number}", tags=WEB))
        site.cluster.join(site.others[-1], site.balancer)
        site.cluster.run(2)
    if interruption == "detector":
        site.cluster.kill(site.balancer)
    elif interruption == "agent":
        site.restart(site.others)
    site.cluster.run(2)
    assert (site.answer("web"), site.completeness.staleness) == ({"new2", "new3"}, Staleness.NONE)


def test_members_that_leave_make_no_minority():
    site = Site(13)
    for host in site.others:
        site.cluster.leave(host)
    assert not site.cluster.run_until(lambda: site.completeness.reason, 20)
    assert site.answer("web") == set()


def test_a_node_that_rejoins_after_its_leave_keeps_its_lists():
    site = Site(7)
    site.restart(site.others, rejoins=True)
    site.cluster.run(2)
    site.cut()
    site.cluster.run(40)
    site.cluster.leave(site.balancer)
    site.cluster.run(10)
    site.restart()
    site.cluster.run(NEW_TIME + 1)
    assert (site.answer("web"), site.completeness.staleness) == ({"n0", "n1"}, Staleness.JOINING)


def test_a_node_that_has_left_and_has_nothing_to_join_remembers_nothing():
    site = Site(7)
    site.cluster.leave(site.balancer)
    site.cluster.run(10)
    site.restart()
    assert (site.answer("web"), site.completeness.staleness) == (set(), Staleness.NEW)
    site.cluster.run(NEW_TIME + 1)
    assert site.completeness.staleness is Staleness.NONE


@pytest.mark.long
def test_an_agent_whose_seeds_never_answer_stays_in_doubt():
    site = Site(8, (WEB,))
    site.cut()
    site.balancer.files.clear()
    site.restart(seeds=(site.others[0].endpoint[0],))
    site.cluster.run(3600)
    assert (site.completeness.staleness, site.completeness.allows(Statement.ALL_SERVICES)) == (Staleness.JOINING, False)


@pytest.mark.parametrize("seed", long_after(1, range(3)))
def test_an_agent_that_hears_others_but_reaches_none_keeps_its_lists(seed):
    site = Site(seed, (WEB, DB))
    site.cluster.network.cut(["balancer"], ["n0", "n1"])
    assert not site.is_ever_empty(100)
    assert site.completeness.staleness is Staleness.PARTITIONED


def test_a_member_that_failed_just_before_a_cut_returns_to_the_list():
    site = Site(9, (WEB, {}))
    site.cluster.network.partition(["n0"], ["balancer", "n1"])
    assert site.cluster.run_until(lambda: not site.answer("web"), 30)
    site.cut()
    site.cluster.run(30)
    assert (site.answer("web"), site.completeness.staleness) == ({"n0"}, Staleness.PARTITIONED)


@pytest.mark.long
@pytest.mark.parametrize("interruption", [None, "detector", "agent", "twin"])
def test_two_balancers_that_are_cut_off_together_keep_their_lists(interruption):
    site = Site(10, ({}, WEB, WEB), timeout=600.0)
    twin = site.others[0]
    site.cluster.network.partition(["n1", "n2"], ["balancer", twin.name])
    assert not site.cluster.run_until(lambda: not site.answer("web"), 60)
    if interruption == "detector":
        site.cluster.kill(site.balancer)
    elif interruption == "agent":
        site.restart([twin])
    for _ in range(3 if interruption == "twin" else 0):
        site.cluster.leave(twin)
        site.cluster.run(5)
        site.cluster.crash(twin)
        site.cluster.replace_agent(twin)
        site.cluster.join(twin, site.balancer)
        site.cluster.run(2)
    assert not site.cluster.run_until(lambda: not site.answer("web"), 30)
    assert (site.answer("web"), site.completeness.staleness) == ({"n1", "n2"}, Staleness.PARTITIONED)
