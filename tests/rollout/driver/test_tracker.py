"""What a driver knows about a rollout, and the state that it reports."""

import pytest

from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import NodeStatus, Reply, RunState
from tests.rollout.world import Operator, make_world, plan_for, states


def test_a_rollout_is_running_during_its_soak_then_paused_and_ok_after_a_resume():
    operator = Operator("abc")
    progress = operator.begin(canary=1, soak=60, pause=True)
    operator.wait(lambda: operator.world.scheduler.now > operator.world.truth("00000001", "a").passed_at + 30)
    assert operator.listed() == "running"
    report = operator.finish(progress)
    assert (report.status, operator.listed(), operator.started()) == ("paused", "paused", "a")
    assert (operator.resume(report).status, operator.listed()) == ("ok", "ok")


def test_canaries_that_are_all_targets_are_not_ok_before_their_soak():
    operator = Operator("a")
    progress = operator.begin(canary=1, soak=60)
    operator.wait(lambda: progress.targets["a"].stored.state == "ok")
    operator.command.is_interrupted = True
    report = operator.finish(progress)
    assert (report.outcome, operator.listed()) == ("interrupted", "stopped")
    assert operator.resume(report).outcome == "ok"


@pytest.mark.parametrize(("offers", "started"), [(("web", "db"), "ab"), ((), "b"), (("db", "cache"), "a")])
def test_a_canary_counts_only_if_it_has_served_the_services_that_pass_elsewhere(offers, started):
    operator = Operator("abcd")
    operator.count_down = lambda _node: 0
    operator.nodes["a"].offers = offers
    operator.nodes["a"].failing = lambda: {name: "broken" for name in offers if name != "db"}
    report = operator.roll(canary=1, pause=True, parallel="100%")
    assert ("".join(sorted(operator.started())), report.status, operator.listed()) == (started, "paused", "paused")
    assert operator.resume(report).outcome == "ok"


@pytest.mark.parametrize(("canary", "skip", "found"), [(0, "", ""), (2, "", "ab"), (2, "a", "bc"), (4, "a", "bcd")])
def test_the_canaries_are_the_first_targets_that_are_not_skipped(canary, skip, found):
    assert RolloutProgress(plan_for(make_world("abcd"), 0, canary=canary), skip).find_canaries() == list(found)


def test_a_relapse_counts_before_the_node_has_stored_it():
    progress = RolloutProgress(plan_for(make_world("a"), 0))
    progress.absorb("a", Reply(has_plan=True, status=NodeStatus(RunState.OK, 3), relapse="web: refused"))
    assert (states(progress.report()), progress.report().outcome) == ("a:unhealthy", "failed")


def test_a_response_that_was_overtaken_changes_nothing():
    progress = RolloutProgress(plan_for(make_world("a"), 0))
    for status in (NodeStatus(RunState.OK, 2), NodeStatus(RunState.RUNNING, 1)):
        progress.absorb("a", Reply(has_plan=True, status=status))
    assert states(progress.report()) == "a:ok"
