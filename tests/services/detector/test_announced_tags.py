"""The tags that the agent derives from services, their health, drains and orchestration."""

import pytest

from serfmp.detector.effects import MemberChanged, StoreTags, TagsChanged
from serfmp.detector.journal import Recovered
from serfmp.errors import UserError
from serfmp.model.owned_tags import LocalService
from serfmp.model.requests import DrainRequest, HealthRequest, TagsRequest
from serfmp.model.services.announcing import validate_room
from serfmp.services.detector.announced_tags import ANNOUNCEMENTS_BURST, FIRST_RESULT_TIME, FLAPPING_INTERVAL
from tests.detector.rig import Rig
from tests.detector.serf.announcing import DB, PASSING, START, WEB, ask, of_type, start, tags


def test_the_first_announcement_has_the_owned_tags():
    rig = start(orchestration=True)
    rig.pass_time(5)
    assert [change.member.tags for change in of_type(rig, MemberChanged)] == [START | {"serfmp": "1"}]


def test_a_service_is_up_until_its_lease_ends_also_after_a_restart_of_the_detector():
    rig = start()
    ask(rig, PASSING, 4.0)
    ask(rig, PASSING, 2.0)
    rig = start(recovered=Recovered.read(rig.saved.items()), generation=2, now=rig.now)
    rig.pass_time(2.9)
    assert tags(rig)["svc.web"] == "80"
    assert all(change.member.tags["svc.web"] == "80" for change in of_type(rig, MemberChanged))
    rig.pass_time(0.2)
    assert tags(rig)["svc.web"] == "80:down"


def flap(rig, changes):
    for number in range(changes):
        ask(rig, HealthRequest((), ("web",), 5.0) if number % 2 else PASSING, 0.125)


def test_rare_changes_of_health_are_announced_without_delay():
    rig = start()
    rig.pass_time(ANNOUNCEMENTS_BURST * FLAPPING_INTERVAL)
    seen = []
    for number in range(ANNOUNCEMENTS_BURST):
        ask(rig, HealthRequest((), ("web",), 5.0) if number % 2 else PASSING, 0.01)
        seen.append(tags(rig)["svc.web"])
    assert seen == ["80", "80:down"] * (ANNOUNCEMENTS_BURST // 2)


def test_a_flapping_service_is_announced_once_a_second_and_ends_in_its_last_state():
    rig = start()
    flap(rig, 8 * 60 + 1)
    rig.pass_time(1.0)
    assert 30 <= len(of_type(rig, MemberChanged)) <= 1 + 61 + ANNOUNCEMENTS_BURST
    assert tags(rig)["svc.web"] == "80"


@pytest.mark.parametrize("key", ["svc.web", "drain", "serfmp"])
def test_the_operator_can_neither_set_nor_delete_an_owned_tag(key):
    rig = start(orchestration=True)
    for request in TagsRequest({key: "1", "other": "1"}, ()), TagsRequest({}, (key,)):
        (error,) = ask(rig, request)
        assert f"the {key} tag is managed by the agent" in error
    assert tags(rig) == START | {"serfmp": "1"}


def test_without_the_features_their_keys_are_ordinary_tags():
    rig, changed = Rig(), {"svc.web": "80", "drain": "no", "serfmp": "x"}
    assert ask(rig, TagsRequest(changed, ())) == [""]
    assert tags(rig) == changed


def test_only_the_tags_of_the_operator_reach_the_file_and_the_supervisor():
    rig = start(tags_file=True)
    ask(rig, DrainRequest(drain=True))
    ask(rig, TagsRequest({"svc.own": "1"}, ()))
    (store,) = of_type(rig, StoreTags)
    rig.core.file_stored(store, "", rig.now)
    assert [store.tags] == [change.tags for change in of_type(rig, TagsChanged)] == [{"role": "a", "svc.own": "1"}]
    assert tags(rig)["svc.own"] == "1:down"


def test_a_reload_keeps_the_health_of_unchanged_services_only():
    rig = start()
    ask(rig, PASSING)
    ask(rig, TagsRequest({}, (), (WEB,)))
    assert tags(rig) == {"role": "a", "svc.web": "80"}
    ask(rig, TagsRequest({}, (), (LocalService("web", 81, is_checked=True),)), FIRST_RESULT_TIME + 0.1)
    assert tags(rig) == {"role": "a", "svc.web": "81:down"}


@pytest.mark.parametrize(
    ("before", "own_tags", "former"),
    [
        pytest.param((WEB,), {}, "80", id="another port"),
        pytest.param((LocalService("web", 81, is_checked=False),), {}, "81", id="a check is added"),
        pytest.param((), {"svc.web": "81"}, "81", id="a tag becomes a service"),
        pytest.param((), {}, None, id="a new service"),
    ],
)
@pytest.mark.parametrize(("result", "final"), [(PASSING, "81"), (HealthRequest((), ("web",), 5.0), "81:down")])
def test_after_a_reload_a_service_keeps_its_tag_until_the_first_result(before, own_tags, former, result, final):
    rig = start(services=before, tags=own_tags)
    ask(rig, PASSING)
    seen = len(of_type(rig, MemberChanged)) - 1
    ask(rig, TagsRequest({}, tuple(own_tags), (LocalService("web", 81, is_checked=True),)), 2.0)
    assert {change.member.tags.get("svc.web") for change in of_type(rig, MemberChanged)[seen:]} == {former}
    ask(rig, result)
    assert tags(rig)["svc.web"] == final


def test_the_largest_tags_that_are_accepted_leave_room_for_a_drain():
    rig = start()
    size = next(size for size in range(512, 0, -1) if ask(rig, TagsRequest({"x": "x" * size}, ()), 0) == [""])
    assert ask(rig, DrainRequest(drain=True)) == [""]
    assert len(rig.node("own").meta) == 512
    with pytest.raises(UserError, match=r"bytes when the node is drained, but the maximum is 512.* svc-record 28,"):
        validate_room({"role": "a", "x": "x" * (size + 20)}, (WEB, DB), orchestration=False)
