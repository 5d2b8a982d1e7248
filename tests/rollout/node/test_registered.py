"""The gate counts registered instances, and the driver sees several instances of a service on a node."""

import pytest

from serfmp.model.definitions import ServiceDefinition, Verdict
from serfmp.model.services.records import InstanceCheck, RecordedInstance, make_record
from serfmp.rollout.cluster import ClusterView, KnownMember
from serfmp.rollout.node.registered import InstanceHealth, count_healthy, find_obstacles, find_shortages
from tests.rollout.driver.test_target_health import look_at

HEALTH = {"+": {}, "-": {"failure": "down"}, "?": {"unverified": "silent"}}
VERDICTS = {"+": Verdict.PASSING, "-": Verdict.CRITICAL, "!": Verdict.WARNING}


def instances(text):
    """Return instances of web for words such as `a+` (verified), `a-` (critical) and `a?` (not verified yet)."""
    return [InstanceHealth("web", id, **HEALTH[mark]) for id, mark in text.split()]


@pytest.mark.parametrize(
    ("before", "after", "obstacle"),
    [
        ("a+", "a+", None),
        ("a+", "a?", "a: silent"),
        ("a+", "a-", "a: down"),
        ("a+", "b+", None),
        ("a+", "b?", "b: silent"),
        ("a+", "a- b+", None),
        ("a+", "a? b+", "a: silent"),
        ("a+", "a+ b-", "b: down"),
        ("a+ b+", "c+", "it has 1 instance, down from 2"),
        ("a+ b+", "a+ b-", "b: down"),
        ("a- b+", "a- c+", None),
        ("a- b-", "a- b-", "a: down"),
        ("a- b-", "c+", None),
    ],
)
def test_the_gate_needs_as_many_verified_instances_as_were_healthy(before, after, obstacle):
    former = instances(before)
    found = find_obstacles(instances(after), count_healthy(former), [one.id for one in former])
    assert found.get("web") == obstacle


def test_a_leftover_is_no_relapse_but_the_loss_of_one_of_two_instances_is():
    assert find_shortages(instances("a- b+"), {"web": 1}) == {}
    assert find_shortages(instances("a- b+"), {"web": 2}) == {"web": "a: down"}


def view(**nodes):
    """Return a view of nodes with instances of web, for words such as `x+`, `x-` and `x!` (a warning)."""

    def record(text):
        checks = {id: (InstanceCheck(id, "", VERDICTS[mark]),) for id, mark in text.split()}
        return make_record([RecordedInstance(ServiceDefinition(id, "Web", 80), checks[id]) for id in checks])

    return ClusterView(KnownMember(name, "alive", {}, record(text)) for name, text in nodes.items())


@pytest.mark.parametrize(("other", "is_last"), [("x-", True), ("x- y-", True), ("x+ y-", False), ("x- y!", False)])
def test_all_instances_of_a_node_are_the_last_unless_another_node_has_a_usable_one(other, is_last):
    _, health, _ = look_at({}, drain=1)
    health.update(view(a=other, b="x+ y+ z-"), 0.0)
    assert ("b has the last passing instance" in health.find_outage("b", busy=[])) == is_last


@pytest.mark.parametrize(("after", "trouble"), [("x- y- v+ w+", ""), ("x+ y-", "web has 1 of 2 instances")])
def test_the_driver_counts_the_instances_of_a_finished_target(after, trouble):
    _, health, _ = look_at({})
    health.update(view(a="x+ y+"), 0.0)
    health.on_start("a")
    health.update(view(a=after), 1.0)
    assert health.find_trouble("a") == trouble
