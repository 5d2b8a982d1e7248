"""Who ends a drain, and what a restart leaves of it."""

from serfmp.detector.effects import StoreState
from serfmp.model.owned_tags import DRAINS_TABLE, LocalService
from serfmp.model.requests import DrainRequest, HealthRequest
from tests.detector.serf.announcing import DB, START, ask, of_type, start, tags
from tests.simulator.cluster import Cluster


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
    cluster = Cluster(1, services=(DB, LocalService("api", 81, is_checked=False)), has_state_dir=True)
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
    assert answer.error.startswith("the node is drained, but this may not survive a restart")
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
        assert [row.reason for row in host.core.table(DRAINS_TABLE).values()] == (["new disk"] if drain else [])
