"""Which configured services are tags, and which are in the record."""

from serfmp.model.definitions import RECORD_TAG, ServiceDefinition
from serfmp.model.owned_tags import LocalService
from serfmp.model.requests import HealthRequest, TagsRequest
from tests.services.detector.stage import ask, instances, states
from tests.simulator.cluster import Cluster


def start(*services):
    cluster = Cluster(1)
    host = cluster.add("own", services=services)
    cluster.run(6)
    return cluster, host


def tags(host):
    return next(iter(host.running_core.members())).tags


def rich(id, port=80, **fields):
    return LocalService("web", port, fields.pop("is_checked", False), ServiceDefinition(id, "web", port, **fields))


def test_plain_services_need_no_record():
    _, host = start(LocalService("web", 80, is_checked=False))
    assert tags(host) == {"svc.web": "80"}
    assert "records" not in host.running_core.stats()


def test_the_first_instance_at_the_address_of_the_node_keeps_its_tag_and_is_listed_once():
    _, host = start(rich("far", 79, address="127.9.9.9"), rich("first", tags=("a",)), rich("second", 81))
    assert {**tags(host), RECORD_TAG: ""} == {"svc.web": "80", RECORD_TAG: ""}
    assert [(one.id, one.port) for one in instances(host, "own")] == [("far", 79), ("first", 80), ("second", 81)]


def test_services_without_room_go_into_the_record_but_a_new_tag_pushes_none_out():
    cluster, host = start(*(LocalService(f"service-{number}", 80, is_checked=False) for number in range(100)))
    assert len(instances(host, "own")) == 100
    assert 10 < len(tags(host)) < 30
    assert "no room for the tag svc.service-" in ask(cluster, host, TagsRequest({"large": "x" * 50}, ()))


def test_a_reload_sets_no_instance_down_that_waits_for_a_result():
    cluster, host = start(rich("one", is_checked=True))
    ask(cluster, host, HealthRequest(("one",), (), 60.0))
    ask(cluster, host, TagsRequest({}, (), (rich("one", is_checked=True, tags=("v2",)),)))
    assert [(one.tags, one.state) for one in instances(host, "own")] == [(("v2",), "passing")]
    ask(cluster, host, TagsRequest({}, (), (rich("one", 81, is_checked=True), rich("two", 82, is_checked=True))))
    assert [(one.port, one.state) for one in instances(host, "own")] == [(80, "passing")]
    ask(cluster, host, HealthRequest(("one",), ("two",), 60.0))
    cluster.run(1)
    assert states(host, "own") == {"one": "passing", "two": "failing"}
