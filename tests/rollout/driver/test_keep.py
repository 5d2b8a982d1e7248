"""A rollout with -keep takes in the hosts that come before its end."""

import pytest

from serfmp.errors import UserError
from serfmp.rollout.driver import keep, procedures
from serfmp.rollout.driver.tracker import RolloutProgress
from tests.rollout.world import KEEP, Operator, fail_handlers, pass_time, plan_for, states


def begin_and_add(operator, names, **options):
    progress = operator.begin(payload=b"v2", **options)
    operator.wait(operator.started)
    return progress, [operator.add(name) for name in names]


@pytest.mark.parametrize(("options", "order"), [(KEEP, "bcad"), ({"drain": 1}, "bc")])
def test_newcomers_run_last_and_under_the_window(options, order):
    operator = Operator("bc")
    progress, _ = begin_and_add(operator, "ad", **options)
    assert (operator.finish(progress).outcome, operator.listed()) == ("ok", "ok")
    assert operator.starts == [(node, 1) for node in order]


def test_a_target_that_was_absent_at_its_turn_runs_if_it_returns_in_time():
    operator = Operator("abcd")
    progress = operator.begin(**{**KEEP, "drain": 20})
    operator.wait(operator.started)
    operator.nodes["b"].crash()
    operator.wait(lambda: "c" in operator.started())
    operator.nodes["b"].restart()
    assert (states(operator.finish(progress)), operator.started()) == ("a:ok b:ok c:ok d:ok", "acdb")


def test_a_newcomer_that_fails_stops_the_rollout_and_later_commands_know_it():
    operator = Operator("ab")
    progress, (late, _) = begin_and_add(operator, "cd", **KEEP)
    first_plan = progress.plan
    fail_handlers(late)
    assert (states(operator.finish(progress)), operator.desired()) == ("a:ok b:ok c:failed d:waiting", None)
    shown = RolloutProgress(first_plan)
    operator.inquire(keep.find_admitted(shown, operator.world.members()))
    assert shown.plan.targets == tuple("abcd")
    assert operator.finish(operator.launch(first_plan, procedures.resume)).outcome == "failed"
    assert operator.finish(operator.launch(first_plan, procedures.resume, ["c"])).outcome == "ok"
    assert (operator.desired().payload, operator.desired().skipped) == (b"v2", ("c",))


def test_a_newcomer_without_the_handler_stops_the_rollout_until_it_has_one():
    def refuse(_name):
        raise UserError("has no handler")

    operator = Operator("ab")
    progress, (late,) = begin_and_add(operator, "c", **KEEP)
    late.check_handler = refuse
    report = operator.finish(progress)
    assert (report.outcome, report.status, report.problems[0]) == ("unfinished", "stopped", "c has no handler")
    del late.check_handler
    assert states(operator.resume(report)) == "a:ok b:ok c:ok"


def test_a_newcomer_does_not_go_back_to_a_release_that_was_kept_after_the_plan_was_made():
    operator = Operator("ab")
    plan = plan_for(operator.world, 9, payload=b"v3", nodes=["[bc]"], **KEEP)
    operator.roll(payload=b"v2", skip=["b"], **KEEP)
    older, late = operator.desired(), operator.add("c")
    assert states(operator.finish(operator.launch(plan, procedures.begin))) == "b:ok c:ok"
    late.receive_release(older)
    pass_time(operator, 60)
    assert late.installed == b"v3"


def test_a_rollout_that_was_aborted_after_its_last_run_takes_in_no_host():
    operator = Operator("a")
    progress, _ = begin_and_add(operator, "b", **KEEP)
    driver = operator.command
    operator.wait(lambda: progress.targets["a"].stored.state == "ok")
    operator.launch(progress.plan, lambda other, _host: procedures.abort(other))
    operator.wait(lambda: not driver.is_up)
    assert (operator.started(), operator.desired()) == ("a", None)
