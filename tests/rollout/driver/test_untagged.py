"""Targets without orchestration, which run their handler for every query that they get."""

import pytest

from serfmp.rollout.driver import procedures
from tests.rollout.world import Operator, make_world, plan_for, states

ID = "00000001"


def start(tagged):
    """Return an operator of these tagged nodes and the untagged x and y, and a plan for the latter."""
    operator = Operator("")
    operator.world = make_world(tagged, "xy")
    operator.nodes = operator.world.nodes
    # A simulated agent of Serf finds the rollout of a run in its payload.
    return operator, plan_for(operator.world, 1, payload=ID.encode(), nodes=["x|y"], timeout=20)


def runs(operator):
    return [operator.world.truth(ID, node).handler_runs for node in "xy"]


@pytest.mark.parametrize("tagged", ["a", ""])
def test_each_target_runs_once_with_or_without_a_keeper(tagged):
    operator, plan = start(tagged)
    report = operator.finish(operator.launch(plan, procedures.begin))
    assert (states(report), runs(operator)) == ("x:ok y:ok", [1, 1])


def test_a_silent_target_is_unknown_and_is_not_asked_again():
    operator, plan = start("a")
    operator.world.failure_rate = 1.0
    report = operator.finish(operator.launch(plan, procedures.begin))
    assert states(report) == states(operator.resume(report)) == "x:unknown y:waiting"
    assert runs(operator) == [1, 0]


def test_a_second_driver_sends_no_second_query():
    operator, plan = start("a")
    operator.launch(plan, procedures.begin)
    operator.wait(lambda: runs(operator)[0])
    report = operator.finish(operator.launch(plan, procedures.resume))
    assert (states(report), runs(operator)) == ("x:ok y:ok", [1, 1])
