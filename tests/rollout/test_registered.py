"""Registered instances at the gate of a rollout."""

import pytest

from serfmp.rollout.registered import InstanceHealth, count_healthy, find_obstacles

OLD = InstanceHealth("web", "old")
DEAD = InstanceHealth("web", "old", failure="refused")
NEW = InstanceHealth("web", "new")


@pytest.mark.parametrize(
    ("before", "after", "obstacle"),
    [
        ([OLD], [DEAD, NEW], ""),
        ([OLD], [DEAD], "old: refused"),
        ([OLD], [OLD, InstanceHealth("web", "new", failure="500")], "new: 500"),
        ([OLD], [InstanceHealth("web", "old", unverified="no result"), NEW], "old: no result"),
        ([OLD, NEW], [NEW], "it has 1 instance, and had 2"),
    ],
)
def test_a_service_needs_as_many_healthy_instances_as_before_whatever_their_ids(before, after, obstacle):
    assert find_obstacles(after, count_healthy(before), [one.id for one in before]).get("web", "") == obstacle
