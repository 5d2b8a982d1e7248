"""Which rollouts `Rollouts` and `serfmp rollout` refuse before they ask any node (docs/reference/rollouts.md)."""

import json

import pytest

from serfmp.client import ArgumentError, RolloutError
from serfmp.client.rollouts import Rollouts
from serfmp.rollout.desired_release import DesiredRelease, encode_release, key_of
from serfmp.rollout.planning import RolloutOptions
from tests.client.scripted_agent import create_member, create_value

RELEASE = DesiredRelease(name="deploy", payload=b"v2", id="0000abcd", serial=7, tags={"role": "web"}, previous=b"v1")


@pytest.fixture
def agent(scripted):
    scripted.members[:] = [create_member("own", serfmp="1"), create_member("web1", serfmp="1", role="web")]
    scripted.stats["serf"]["values"] = "1"
    stored = {"Values": [create_value(key_of("deploy"), encode_release(RELEASE))]}
    scripted.answers["value-list"] = stored
    scripted.answers["value-get"] = lambda request: stored if request["Key"] == key_of("deploy") else {"Values": []}
    scripted.answers["members-filtered"] = scripted.answers["members"]
    yield scripted
    assert scripted.received("query") == []


@pytest.fixture
def warnings():
    return []


@pytest.fixture
def rollouts(agent, warnings):
    with agent.connect() as client:
        yield Rollouts(client, on_warning=warnings.append)


@pytest.mark.parametrize(("variable", "parent"), [("0123abcd", "0123abcd"), ("other", "")])
def test_a_plan_knows_its_origin_its_parent_and_the_release_that_it_follows(rollouts, monkeypatch, variable, parent):
    monkeypatch.setenv("SERF_ROLLOUT_ID", variable)
    plan = rollouts.plan("deploy", "v3")
    assert (sorted(plan.targets), plan.task.payload, plan.task.origin) == (["own", "web1"], b"v3", "own")
    assert (plan.task.parent, plan.task.follows, rollouts.plan("other").task.follows) == (parent, 7, 0)


def test_an_empty_list_of_nodes_is_rejected_because_it_would_select_all(rollouts):
    with pytest.raises(ArgumentError, match="omit `nodes` to select all"):
        rollouts.plan("deploy", "v3", RolloutOptions(nodes=[]))
    with pytest.raises(ArgumentError, match="omit `nodes` to select all"):
        rollouts.plan_rollback("deploy", "v1", nodes=[])


def test_a_view_that_may_be_stale_selects_targets_only_by_force(agent, rollouts, warnings):
    agent.stats["serf"]["doubt"] = "it is cut off"
    with pytest.raises(RolloutError, match="Cannot select targets: it is cut off"):
        rollouts.plan("uptime")
    with pytest.raises(RolloutError, match="Cannot select targets: it is cut off"):
        rollouts.plan_rollback("deploy", "v1")
    assert rollouts.plan("uptime", options=RolloutOptions(force=True)).force
    assert warnings == ["targets may be missing, because it is cut off"]


def test_a_rollback_has_the_filters_of_the_desired_release_and_needs_a_version(rollouts):
    plan = rollouts.plan_rollback("deploy", "v1")
    assert (plan.rollback, plan.task.keep, plan.targets) == (True, True, ("web1",))
    with pytest.raises(RolloutError, match="v1"):
        rollouts.plan_rollback("deploy", "")


@pytest.mark.parametrize(
    ("call", "verb"),
    [
        (lambda rollouts: rollouts.plan("deploy", "v3", RolloutOptions(keep=True)), "set"),
        (lambda rollouts: rollouts.plan_rollback("deploy", "v1"), "read"),
        (lambda rollouts: rollouts.kept(), "read"),
        (lambda rollouts: rollouts.forget("deploy"), "delete"),
    ],
)
def test_desired_releases_need_an_agent_with_values(agent, rollouts, call, verb):
    del agent.stats["serf"]["values"]
    with pytest.raises(RolloutError, match=f"Cannot {verb} the desired release"):
        call(rollouts)


def test_records_need_a_live_member_with_orchestration(agent, rollouts):
    agent.members[:] = [create_member("own"), create_member("web1", "failed", serfmp="1")]
    with pytest.raises(RolloutError, match="No live member stores rollout records"):
        rollouts.list()


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ([], "A rollout name must be specified."),
        (["deploy", "-output", "-format=json"], "cannot be used with -format"),
        (["-output=web1"], "-output requires -show ID"),
        (["deploy", "-kill"], "-kill requires -abort, -replace or -rollback."),
        (["-list", "deploy", "v1"], "-list accepts a name, but not a payload."),
        (["-show=deploy", "v1"], "Unexpected argument 'v1'."),
        (
            ["-resume=deploy", "-parallel=2"],
            "-parallel cannot be used with -resume. A rollout's plan cannot be changed",
        ),
        (["-abort=deploy", "-force"], "-force cannot be used with -abort."),
        (["uptime", "-output=web9"], "web9"),
        (["uptime", "-node=db.*"], "db.*"),
    ],
)
def test_a_mistake_exits_with_2(agent, capsys, words, error):
    assert agent.run("rollout", *words) == 2
    assert error in capsys.readouterr().err


def test_a_refusal_is_a_result_in_json(agent, capsys):
    agent.stats["serf"]["doubt"] = "it is cut off"
    assert agent.run("rollout", "uptime", "-format=json") == 2
    result = json.loads(capsys.readouterr().out)
    assert (result["outcome"], result["problems"][0].partition(";")[0]) == (
        "refused",
        "Cannot select targets: it is cut off",
    )
