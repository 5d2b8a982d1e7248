"""Reading some services of a member gives the same result as reading all, and skips the others."""

import pytest

from serfmp.model.services.instances import read_instances
from serfmp.model.services.records import describe_registered, make_record, may_name
from serfmp.model.services.registrations import parse_registration

LONG = "a" * 40
TAGS = {"svc.web": "80", "svc.db": "81", "svc.cache": "82"}


def record(*services):
    return make_record([describe_registered(parse_registration({"port": 1, **service})) for service in services])


@pytest.mark.parametrize("only", [["web"], ["db"], ["cache"], [LONG], ["none"], ["api", "web"], [*"abcdefgh", "api"]])
def test_a_selection_equals_the_filtered_whole(only):
    services = {"name": "Web", "id": "1"}, {"name": "api", "id": "db", "tags": ["web"]}, {"name": LONG, "id": "2"}
    member = "node", "127.0.0.1", "alive", TAGS, record(*services)
    assert read_instances(*member, only) == [one for one in read_instances(*member) if one.service in only]


def test_a_part_of_a_longer_text_does_not_name_a_service():
    found = record({"name": "Web-Shop", "tags": ["entrypoints=web"]})
    assert [name for name in ("web", "shop", "web-shop") if may_name(found, name)] == ["web-shop"]
