"""The index gives the answer that RPC gives, and none where the agent may not deny."""

import random

import pytest
from msgspec import structs

from serfmp.model.definitions import ServiceDefinition
from serfmp.model.members import Member, MemberStatus
from serfmp.model.services.answers import find_last_known
from serfmp.model.services.instances import instances_of
from serfmp.model.services.records import RecordedInstance, make_record
from serfmp.model.stale_view import Completeness, LostMember
from serfmp.model.staleness import Staleness
from serfmp.services.index import ServiceIndex
from tests.harness.tiers import long_after

NO_DETAILS = '{"tags":[],"meta":{},"weights":{"passing":1,"warning":1}}'


def member(name, tags, status=MemberStatus.ALIVE):
    return Member(name, bytes([127, 0, 0, 1]), 7946, tags, status, (1, 5, 2, 2, 5, 5))


@pytest.mark.parametrize("seed", long_after(2, range(20)))
def test_the_answer_is_that_of_rpc_and_each_change_is_reported(seed):
    rng, index, members, lost, answers = random.Random(seed), ServiceIndex(), {}, {}, {"a": (), "b": ()}
    for _ in range(200):
        name = rng.choice("xyz")
        tags = {f"svc.{service}": rng.choice(["1", "2", "1:down"]) for service in answers if rng.random() < 0.7}
        if rng.random() < 0.6:
            members[name] = rng.choice([None, member(name, tags, rng.choice(list(MemberStatus)))])
            changed = index.set_member(name, members[name])
        else:
            lost[name] = rng.choice([None, LostMember(member(name, tags), 0.0, rng.random() < 0.5)])
            changed = index.set_lost(name, lost[name])
        known = list(filter(None, members.values()))
        rows = [*known, *find_last_known(known, list(filter(None, lost.values())))]
        for service, before in answers.items():
            found = {one.node: one for row in rows for one in instances_of(row) if one.service == service}
            expected = tuple((node, one.address, one.port, one.state, one.id) for node, one in sorted(found.items()))
            assert tuple(row[:5] for row in index.answer(service, Completeness())) == expected
            assert service in changed or expected == before
            answers[service] = expected


@pytest.mark.parametrize("doubt", [Staleness.JOINING, Staleness.MISSING, Staleness.PARTITIONED])
def test_an_agent_in_doubt_has_no_answer_without_a_passing_instance(doubt):
    index = ServiceIndex()
    index.set_member("x", member("x", {"svc.up": "1", "svc.down": "1:down"}))
    assert [index.answer(name, Completeness(doubt)) for name in ("unknown", "down")] == [None, None]
    assert index.answer("up", Completeness(doubt)) == (("x", "127.0.0.1", 1, "passing", "up", NO_DETAILS),)


@pytest.mark.parametrize("change", [{"tags": ("v2",)}, {"meta": {"zone": "a"}}, {"weights": (5, 1)}])
def test_other_tags_meta_or_weights_are_another_answer(change):
    index, answers = ServiceIndex(), set()
    for definition in (ServiceDefinition("w", "web", 1), ServiceDefinition("w", "web", 1, **change)):
        row = structs.replace(member("x", {}), record=make_record([RecordedInstance(definition)]))
        assert index.set_member("x", row) == {"web"}
        answers.add(index.answer("web", Completeness()))
    assert len(answers) == 2


def test_a_member_can_have_several_instances_of_a_service():
    offers = [ServiceDefinition(id=f"web-{port}", name="Web", port=port) for port in (1, 2)]
    index, row = ServiceIndex(), member("x", {})
    for count in (2, 1):
        record = make_record([RecordedInstance(definition) for definition in offers[:count]])
        assert index.set_member("x", structs.replace(row, record=record)) == {"web"}
        assert [instance[4] for instance in index.answer("web", Completeness())] == ["web-1", "web-2"][:count]
