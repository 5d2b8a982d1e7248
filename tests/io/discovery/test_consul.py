"""Consul's routes, on a catalog without a server."""

import json

import pytest
from msgspec.structs import replace

from serfmp.io.discovery.answers import RequestError
from serfmp.io.discovery.bodies import BodyCache
from serfmp.io.discovery.catalog import Catalog
from serfmp.io.discovery.consul import ConsulRoutes
from serfmp.io.http_messages import HttpRequest, Wait
from serfmp.model.offers import Offer
from serfmp.model.outlook import Doubt, Outlook
from serfmp.process.loop import Loop
from serfmp.services.records import RecordedInstance, make_record
from tests.model.samples import member


@pytest.fixture
def catalog():
    made = Catalog("a", lambda: 1.0)
    made.set_outlook(Outlook())
    made.update("a", member("a", {"svc.web": "80", "zone": "east", "role": "app"}))
    made.update("b", member("b", {"svc.web": "80", "zone": "west", "role": "app"}))
    return made


@pytest.fixture
def health(catalog):
    routes = ConsulRoutes(Loop(), catalog, BodyCache(catalog), lambda _topic: None)
    return lambda query="", name="web": routes.health(HttpRequest("", query, {}), name)


def test_an_instance_must_have_all_tags_of_a_filter(health):
    assert [row["Node"]["Node"] for row in json.loads(health("tag=role=app&tag=zone=west").body)] == ["b"]


def test_an_answer_has_the_new_tags_of_a_member(catalog, health):
    health()
    catalog.update("a", member("a", {"svc.web": "80", "zone": "north"}))
    row = json.loads(health().body)[0]
    assert (row["Service"]["Tags"], row["Node"]["Meta"]) == (["zone=north"], {"zone": "north"})


def test_an_instance_with_tags_of_its_own_has_the_new_tags_of_its_node(catalog, health):
    record = make_record([RecordedInstance(Offer("db", "db", 5432, tags=("primary",)))])
    for zone in ("east", "north"):
        catalog.update("c", replace(member("c", {"zone": zone}), record=record))
        (row,) = json.loads(health(name="db").body)
        assert row["Node"]["Meta"] == {"zone": zone}


def test_a_blocking_query_waits_until_its_own_service_changes(catalog, health):
    query = f"wait=5s&index={dict(health().headers)['X-Consul-Index']}"
    catalog.update("c", member("c", {"svc.db": "1"}))
    assert health(query) == Wait("service/web", 5.0)
    catalog.update("b", None)
    assert len(json.loads(health(query).body)) == 1


def test_an_agent_in_doubt_answers_with_an_error_and_not_with_an_empty_list(catalog, health):
    assert health(name="db").body == b"[]"
    catalog.set_outlook(Outlook(Doubt.CUT_OFF, "it is cut off"))
    with pytest.raises(RequestError, match="it is cut off") as caught:
        health(name="db")
    assert (caught.value.status, health().status) == (503, 200)
