"""Which remembered instances are in an answer, and when an empty answer is allowed."""

import pytest
from msgspec import structs

from serfmp.model.doubt import LostMember
from serfmp.model.services.answers import assemble, find_stale
from serfmp.model.services.instances import instances_of
from tests.model.samples import member

LOST = member("lost", {"role": "a", "svc.web": "80", "svc.db": "1", "svc.cache": "2:down"})


@pytest.mark.parametrize(
    ("known", "is_fresh", "keys"),
    [
        ({}, False, ["role", "svc.web", "svc.db"]),
        ({"svc.web": "80:down"}, False, ["role", "svc.web", "svc.db"]),
        ({"svc.web": "80"}, False, ["role", "svc.db"]),
        ({"svc.web": "80", "svc.db": "1"}, False, []),
        ({"svc.web": "80", "svc.db": "1"}, True, ["role", "svc.web", "svc.db", "svc.cache"]),
    ],
)
def test_a_lost_instance_stands_in_only_without_a_passing_one_or_just_after_a_restart(known, is_fresh, keys):
    kept = find_stale([member("known", known)], [LostMember(LOST, 0.0, is_fresh)])
    assert [key for row in kept for key in row.tags] == keys


@pytest.mark.parametrize(("tag", "nodes"), [("80", ["known"]), ("80:down", ["known", "lost"])])
def test_an_answer_has_a_lost_instance_only_without_a_passing_one(tag, nodes):
    row = LostMember(member("lost", {"svc.web": "80"}), 0.0, False)
    lost = [(row, one) for one in instances_of(row.member)]
    assert [node for node, _ in assemble(instances_of(member("known", {"svc.web": tag})), lost)] == nodes


def test_a_restart_does_not_revive_a_dead_member_while_another_was_passing():
    alive = LostMember(structs.replace(LOST, name="alive"), 0.0, is_fresh=True)
    assert [one.name for one in find_stale([], [LostMember(LOST, 0.0), alive])] == ["alive"]
