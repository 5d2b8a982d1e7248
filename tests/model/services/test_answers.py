"""Which remembered instances are in an answer, and when an empty answer is allowed."""

from itertools import product

import pytest
from msgspec import structs

from serfmp.discovery.catalog import Catalog
from serfmp.model.members import MemberStatus
from serfmp.model.services.answers import assemble, find_last_known
from serfmp.model.services.instances import instances_of
from serfmp.model.stale_view import LostMember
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
    kept = find_last_known([member("known", known)], [LostMember(LOST, 0.0, is_fresh)])
    assert [key for row in kept for key in row.tags] == keys


@pytest.mark.parametrize(("tag", "nodes"), [("80", ["known"]), ("80:down", ["known", "lost"])])
def test_an_answer_has_a_lost_instance_only_without_a_passing_one(tag, nodes):
    row = LostMember(member("lost", {"svc.web": "80"}), 0.0, False)
    lost = [(row, one) for one in instances_of(row.member)]
    assert [node for node, _ in assemble(instances_of(member("known", {"svc.web": tag})), lost)] == nodes


def test_a_restart_does_not_revive_a_dead_member_while_another_was_passing():
    alive = LostMember(structs.replace(LOST, name="alive"), 0.0, is_fresh=True)
    assert [one.name for one in find_last_known([], [LostMember(LOST, 0.0), alive])] == ["alive"]


def list_fates(name):
    """Yield what an agent can know of a member: its row in the member table, and its last known state."""
    for tag in ("80", "80:down"):
        alive, failed = (member(name, {"svc.web": tag}, one) for one in (MemberStatus.ALIVE, MemberStatus.FAILED))
        yield from ((alive, None), (failed, None))
        yield from product((failed, None), (LostMember(alive, 0.0, is_fresh) for is_fresh in (False, True)))


def test_handlers_commands_and_dns_merge_current_and_last_known_instances_alike():
    for fates in product(*map(list_fates, "abc")):
        members, lost = (list(filter(None, column)) for column in zip(*fates, strict=True))
        current = [one for row in members for one in instances_of(row)]
        of_handlers = assemble(current, [(row, one) for row in lost for one in instances_of(row.member)])
        rows = [*members, *find_last_known(members, lost)]
        of_commands = {(one.node, one.id): one for row in rows for one in instances_of(row)}
        catalog = Catalog("local", lambda: 1.0)
        for row in members:
            catalog.update(row.name, row)
        for row in lost:
            catalog.set_lost(row.member.name, row)
        of_dns = {(one.node, one.instance.id): one.instance for one in catalog.select("web")}
        assert of_handlers == of_commands == of_dns, fates
