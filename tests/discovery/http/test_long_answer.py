"""The checks and instances of a large cluster are encoded in steps."""

import json

import pytest

from serfmp.discovery.http.bodies import PARTS_PER_STEP, BodyCache
from serfmp.discovery.http.long_answer import LongAnswer
from serfmp.discovery.http.routes import OwnRoutes
from serfmp.discovery.web_ui.timeline import Timeline
from serfmp.io.http_messages import HttpRequest, Wait
from tests.discovery.catalogs import Reader, offer


def test_requests_share_a_long_answer_unless_they_came_after_a_change():
    reader = Reader()
    for node in ("a", "b", "c"):
        reader.add(node, *(offer(f"web{number}", "web", 80, "passing") for number in range(PARTS_PER_STEP)))
    first, second, late = (HttpRequest("/v1/health/state/any", "", {}) for _ in range(3))

    def finish(request):
        for _ in range(20):
            if not isinstance(answer := reader.routes.states(request, "any"), Wait):
                return answer
            reader.advance(0)
        raise AssertionError("no answer")

    assert all(isinstance(reader.routes.states(request, "any"), Wait) for request in (first, second))
    reader.add("c")
    assert isinstance(reader.routes.states(late, "any"), Wait)
    old, shared, new = map(finish, (first, second, late))
    assert old.body is shared.body
    assert [len(json.loads(answer.body)) // PARTS_PER_STEP for answer in (old, new)] == [3, 2]
    assert int(dict(old.headers)["X-Consul-Index"]) < int(dict(new.headers)["X-Consul-Index"])


def with_own_routes():
    reader = Reader()
    long_answer = LongAnswer(reader.loop, reader.woken.append)
    own = OwnRoutes(
        reader.catalog, BodyCache(reader.catalog), Timeline(lambda: 1.0), long_answer, is_orchestrated=False
    )
    for node in ("a", "b", "c"):
        reader.add(node, *(offer(f"web{number}", "web", 80, "passing") for number in range(PARTS_PER_STEP)))
    return reader, own


def await_wake(reader):
    for _ in range(20):
        reader.advance(0)
    assert reader.woken


@pytest.mark.parametrize("route", ["services", "prometheus"])
def test_a_long_list_of_instances_delays_no_short_one(route):
    (reader, own), request = with_own_routes(), HttpRequest("", "", {})
    reader.add("d", offer("db", "db", 5432))
    assert isinstance(getattr(own, route)(request, ""), Wait)
    assert len(json.loads(own.services(HttpRequest("", "", {}), "db").body)["services"]) == 1
    await_wake(reader)
    assert getattr(own, route)(request, "").body.count(b'"web255"') == 3


def test_the_snapshot_of_a_stream_has_the_changes_during_its_preparation():
    (reader, own), request = with_own_routes(), HttpRequest("", "", {})
    assert isinstance(own.events(request), Wait)
    reader.add("a", offer("db", "db", 5432))
    await_wake(reader)
    snapshot = json.loads(own.events(request).first.body.partition(b"data: ")[2])
    assert [one["service"] for one in snapshot["services"] if one["node"] == "a"] == ["db"]
    assert len(snapshot["services"]) == 2 * PARTS_PER_STEP + 1
