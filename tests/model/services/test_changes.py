"""Which instances a change of a member affects."""

import random

import pytest
from msgspec.structs import replace

from serfmp.discovery.catalog import Catalog
from serfmp.model.members import MemberStatus
from serfmp.model.services.changes import find_changes
from serfmp.model.services.instances import instances_of
from tests.discovery.catalogs import make_member, offer

TAGS = {"svc.web": ["80", "80:down"], "svc.db": ["81"], "drain": ["1"], "role": ["a", "b"]}


def make_history(seed):
    """Yield the states of a member. Most differ from the previous one in a single instance."""
    rng, offers, tags, options = random.Random(seed), {}, {}, {}
    for _ in range(300):
        match rng.choices(["offer", "remove", "tag", "status", "address", "forget"], [12, 4, 3, 2, 1, 1])[0]:
            case "offer":
                id, verdict = rng.choice(["one", "two", "three", "db"]), rng.choice(["passing", "critical", None])
                port = rng.choice([80, 80, 80, 70000])  # readers skip an invalid entry
                offers[id] = replace(offer(id, rng.choice(["web", "db"]), port, verdict), has_tag=rng.random() < 0.2)
            case "remove" if offers:
                del offers[rng.choice(sorted(offers))]
            case "tag":
                key = rng.choice(sorted(TAGS))
                tags = {**tags, key: rng.choice(TAGS[key])}
                if rng.random() < 0.5:
                    del tags[key]
            case "status":
                options["status"] = rng.choice(
                    [MemberStatus.ALIVE, MemberStatus.ALIVE, MemberStatus.FAILED, MemberStatus.LEFT]
                )
            case "address":
                options["address"] = rng.choice(["127.0.0.1", "127.0.0.2"])
            case "forget":
                yield None
        yield make_member("host", *offers.values(), tags=tags, **options)


@pytest.mark.parametrize("seed", range(10))
def test_the_changes_turn_the_old_instances_into_the_new_ones(seed):
    old, followed = None, set()
    for new in make_history(seed):
        before, after = find_changes(old, new)
        assert followed.issuperset(before)
        old, followed = new, followed.difference(before).union(after)
        assert followed == set(instances_of(new) if new else ())


@pytest.mark.parametrize("seed", range(10))
def test_a_catalog_that_follows_the_changes_lists_the_current_instances(seed):
    catalog = Catalog("local", lambda: 1.0)
    for member in make_history(seed):
        catalog.update("host", member)
        expected = instances_of(member) if member else []
        assert [one.instance for one in catalog.select(None)] == expected
        assert [one.instance for one in catalog.select_node("host")] == expected
        assert all(one.host is catalog.hosts["host"] for one in catalog.select(None))


def test_only_the_changed_one_of_many_instances_is_returned():
    others = [offer(f"web-{number}", "web", 80, "passing") for number in range(200)]
    old, new = (make_member("host", *others, offer("db-1", "db", 81, state)) for state in ("passing", "critical"))
    before, after = find_changes(old, new)
    assert [(one.id, one.state) for one in before] == [("db-1", "passing")]
    assert [(one.id, one.state) for one in after] == [("db-1", "failing")]
