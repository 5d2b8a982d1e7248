"""The tags that the agent derives from services, their health, drains and orchestration."""

import pytest

from serfmp.detector.effects import MemberChanged, StoreState, StoreTags, TagsChanged
from serfmp.detector.records import Recovered
from serfmp.detector.serf.announced_tags import FIRST_RESULT_TIME
from serfmp.errors import UserError
from serfmp.model.owned_tags import OfferedService
from serfmp.model.requests import DrainRequest, HealthRequest, TagsRequest
from serfmp.services.announcing import validate_room
from serfmp.sim.cluster import Cluster
from tests.detector.rig import Rig

WEB = OfferedService("web", 80, is_checked=True)
DB = OfferedService("db", 5432, is_checked=False)
START = {"role": "a", "svc.web": "80:down", "svc.db": "5432"}
PASSING = HealthRequest(("web",), (), 5.0)


def start(**config):
    return Rig(**{"tags": {"role": "a"}, "services": (WEB, DB), **config})


def ask(rig, request, seconds=1.0):
    """Return the errors of the answers that arrive in this time."""
    rig.core.request(("test", 1, len(rig.effects)), request, rig.now)
    rig.pass_time(seconds)
    return [answer.error for answer in rig.answers()]


def tags(rig):
    return dict(next(rig.core.members()).tags)


def of_type(rig, kind):
    rig.take()
    return [effect for effect in rig.effects if isinstance(effect, kind)]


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


def test_changes_of_health_are_announced_once_a_second():
    rig = start()
    for number in range(19):
        ask(rig, HealthRequest((), ("web",), 5.0) if number % 2 else PASSING, 0.15)
    rig.pass_time(1.0)
    assert 2 <= len(of_type(rig, MemberChanged)) <= 1 + 4
    assert tags(rig)["svc.web"] == "80"


@pytest.mark.parametrize("key", ["svc.web", "drain", "serfmp"])
def test_the_operator_can_neither_set_nor_delete_an_owned_tag(key):
    rig = start(orchestration=True)
    for request in TagsRequest({key: "1", "other": "1"}, ()), TagsRequest({}, (key,)):
        (error,) = ask(rig, request)
        assert f"the agent sets the tag {key} itself" in error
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
    ask(rig, TagsRequest({}, (), (OfferedService("web", 81, is_checked=True),)), FIRST_RESULT_TIME + 0.1)
    assert tags(rig) == {"role": "a", "svc.web": "81:down"}


@pytest.mark.parametrize(
    ("before", "own_tags", "former"),
    [
        pytest.param((WEB,), {}, "80", id="another port"),
        pytest.param((OfferedService("web", 81, is_checked=False),), {}, "81", id="a check is added"),
        pytest.param((), {"svc.web": "81"}, "81", id="a tag becomes a service"),
        pytest.param((), {}, None, id="a new service"),
    ],
)
@pytest.mark.parametrize(("result", "final"), [(PASSING, "81"), (HealthRequest((), ("web",), 5.0), "81:down")])
def test_after_a_reload_a_service_keeps_its_tag_until_the_first_result(before, own_tags, former, result, final):
    rig = start(services=before, tags=own_tags)
    ask(rig, PASSING)
    seen = len(of_type(rig, MemberChanged)) - 1
    ask(rig, TagsRequest({}, tuple(own_tags), (OfferedService("web", 81, is_checked=True),)), 2.0)
    assert {change.member.tags.get("svc.web") for change in of_type(rig, MemberChanged)[seen:]} == {former}
    ask(rig, result)
    assert tags(rig)["svc.web"] == final


def test_the_largest_tags_that_are_accepted_leave_room_for_a_drain():
    rig = start()
    size = next(size for size in range(512, 0, -1) if ask(rig, TagsRequest({"x": "x" * size}, ()), 0) == [""])
    assert ask(rig, DrainRequest(drain=True)) == [""]
    assert len(rig.node("own").meta) == 512
    with pytest.raises(UserError, match=r"bytes, and the maximum is 512.* svc-record 28,"):
        validate_room({"role": "a", "x": "x" * (size + 20)}, (WEB, DB), orchestration=False)


def test_a_rollout_ends_only_its_own_drain_and_the_operator_all():
    rig = start()
    steps = [
        (True, "", True),
        (True, "rollout", True),
        (False, "rollout", True),
        (True, "rollout", True),
        (False, "", False),
    ]
    for drain, owner, is_drained in steps:
        assert ask(rig, DrainRequest(drain, "", owner)) == [""]
        assert tags(rig) == (START | {"svc.db": "5432:down", "drain": "1"} if is_drained else START)


def test_a_drain_of_one_service_leaves_the_others_and_ends_only_with_its_own_scope():
    rig = start()
    ask(rig, HealthRequest(("web",), (), 100.0))
    steps = [
        (True, "", "db", "80 5432:out"),
        (True, "rollout", "web", "80:out 5432:out"),
        (False, "rollout", "db", "80:out 5432:out"),
        (True, "rollout", "", "80:down 5432:down"),
        (False, "", "db", "80:down 5432:down"),
        (False, "rollout", "web", "80 5432"),
    ]
    for drain, owner, service, expected in steps:
        assert ask(rig, DrainRequest(drain, "", owner, service)) == [""]
        assert f"{tags(rig)['svc.web']} {tags(rig)['svc.db']}" == expected


def test_the_drain_of_one_service_survives_a_restart_of_the_agent():
    cluster = Cluster(1, services=(DB, OfferedService("api", 81, is_checked=False)), has_state_dir=True)
    host = cluster.add("a")
    number = cluster.request(host, DrainRequest(drain=True, service="db"))
    assert cluster.run_until(lambda: number in host.answers, 5)
    cluster.replace_agent(host)
    assert next(host.core.members()).tags == {"svc.db": "5432:out", "svc.api": "81"}


def test_a_drain_takes_effect_although_it_cannot_be_stored_and_is_stored_later():
    rig = start(has_state_dir=True)
    assert ask(rig, DrainRequest(drain=True)) == []
    rig.core.file_stored(of_type(rig, StoreState)[0], "disk full", rig.now)
    (answer,) = rig.answers()
    assert answer.error.startswith("the node is drained, but a restart may undo that")
    assert "drain" in tags(rig)
    rig.pass_time(6)
    assert len(of_type(rig, StoreState)) == 2


def test_a_restarted_agent_is_drained_from_its_first_announcement():
    cluster = Cluster(1, services=(DB,), has_state_dir=True)
    host = cluster.add("a")
    for drain, expected in (True, {"svc.db": "5432:down", "drain": "1"}), (False, {"svc.db": "5432"}):
        number = cluster.request(host, DrainRequest(drain, "new disk"))
        assert cluster.run_until(lambda number=number: number in host.answers, 5)
        cluster.replace_agent(host)
        assert next(host.core.members()).tags == expected
        assert host.core.stats().get("drain") == ("new disk" if drain else None)
