"""Measure the key-value store as Consul's keys, without a server."""

import json

from serfmp.discovery.catalog import Catalog
from serfmp.discovery.consul.kv import KeyValueRoute
from serfmp.discovery.http.bodies import BodyCache
from serfmp.io.http_messages import HttpRequest, Wait
from serfmp.model.stale_view import Completeness, StoreStaleness


def test_a_delete_ends_the_wait_for_its_prefix_but_not_for_another_key():
    catalog = Catalog("a", lambda: 1.0)
    catalog.set_completeness(Completeness())
    route = KeyValueRoute(catalog, BodyCache(catalog), lambda _topic: None)
    route.update("app/old", b"1")
    route.update("app/new", b"2")
    index = dict(route.get(HttpRequest("", "keys", {}), "app/").headers)["X-Consul-Index"]
    route.update("app/old", None)
    assert json.loads(route.get(HttpRequest("", f"keys&index={index}", {}), "app/").body) == ["app/new"]
    assert isinstance(route.get(HttpRequest("", f"index={index}", {}), "app/new"), Wait)


def test_a_starting_agent_delays_the_read_of_a_stored_key():
    catalog = Catalog("a", lambda: 1.0)
    route = KeyValueRoute(catalog, BodyCache(catalog), lambda _topic: None)
    route.update("db", b"stored")
    catalog.store_staleness = StoreStaleness("not synced", is_starting=True)
    assert isinstance(route.get(HttpRequest("", "raw", {}), "db"), Wait)
    catalog.store_staleness = StoreStaleness("not synced")
    assert route.get(HttpRequest("", "raw", {}), "db").body == b"stored"
