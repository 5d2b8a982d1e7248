"""The catalog updates its answers for each change. They must equal those that RPC makes from all rows."""

import random
import tracemalloc
import zlib

import pytest

from serfmp.discovery.catalog import Catalog
from serfmp.model.definitions import ServiceDefinition, Verdict
from serfmp.model.members import Member, MemberStatus
from serfmp.model.services.answers import find_last_known
from serfmp.model.services.instances import instances_of
from serfmp.model.services.records import InstanceCheck, RecordedInstance, make_record
from serfmp.model.stale_view import LostMember
from tests.discovery import catalogs
from tests.harness.tiers import long_after

NAMES = ["a", "A", "b.example", "c"]


def make_member(rng, name, status):
    tags = {f"svc.{service}": rng.choice(["80", "80", "81:down"]) for service in ("web", "db") if rng.random() < 0.7}
    offers = [
        ServiceDefinition(id, rng.choice(["web", "Web", "db"]), 80, tags=(rng.choice("xy"),))
        for id in ("one", "two", "db")
    ]
    recorded = [
        RecordedInstance(definition, (InstanceCheck("c", "c", rng.choice(list(Verdict))),))
        for definition in offers
        if rng.random() < 0.4
    ]
    return Member(
        name,
        bytes([127, 0, 0, 1 + NAMES.index(name)]),
        7946,
        tags,
        status,
        (1, 5, 2, 2, 5, 5),
        record=make_record(recorded),
    )


@pytest.mark.parametrize("seed", long_after(2, range(30)))
def test_listings_and_their_changes_equal_the_answer_from_all_rows(seed):
    rng, catalog = random.Random(seed), Catalog("local", lambda: 1.0)
    members, lost, followed = {}, {}, {}
    catalog.on_listing.append(lambda key, one: followed.update({key: one and one.instance}))
    for _ in range(200):
        name, status = rng.choice(NAMES), rng.choice([None, MemberStatus.ALIVE, MemberStatus.FAILED, "remembered"])
        if status == "remembered":
            if name in members and members[name].status is MemberStatus.ALIVE:
                continue
            lost[name] = LostMember(make_member(rng, name, MemberStatus.ALIVE), 0.0, rng.random() < 0.3)
            catalog.set_lost(name, lost[name])
        else:
            members.pop(name, None)
            if status is not None:
                members[name] = make_member(rng, name, status)
            catalog.update(name, members.get(name))
            if status is not MemberStatus.FAILED and lost.pop(name, None):
                catalog.set_lost(name, None)
        kept = find_last_known(members.values(), lost.values())
        expected = {one.key: one for row in (*members.values(), *kept) for one in instances_of(row)}
        assert [one.instance for one in catalog.select(None)] == [expected[key] for key in sorted(expected)]
        assert {key: one for key, one in followed.items() if one} == expected
        assert set(catalog.last_known) == {one.service for row in kept for one in instances_of(row)}
        assert all(one.host.label for one in catalog.select(None, usable=True))


def test_an_instance_takes_little_more_memory_than_twice_its_part_of_the_record():
    def describe(node, number):
        tags = tuple(f"traefik.http.routers.app{number}.label{label}=value-of-{node}" for label in range(5))
        meta = {f"key{key}": f"{node}-{number}" for key in range(5)}
        return catalogs.offer(f"app{number}-{node}", f"app{number}", 8000 + number, "passing", tags=tags, meta=meta)

    nodes = [f"node{number}" for number in range(50)]
    members = [catalogs.make_member(node, *(describe(node, number) for number in range(20))) for node in nodes]
    catalog = Catalog("local", lambda: 1.0)
    tracemalloc.start()
    try:
        for member in members:
            catalog.update(member.name, member)
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size < 2.5 * sum(len(zlib.decompress(member.record)) for member in members)
