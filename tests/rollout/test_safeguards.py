"""What keeps a bad release from spreading: withdrawn drains, canaries, the soak and the last instance."""

import math

import pytest

from serfmp.rollout import procedures
from serfmp.rollout.messages import EndRun
from serfmp.rollout.runs import RunEnd
from tests.rollout.test_judgment import Operator, states
from tests.rollout.test_node import plan_for, send


def break_for_good(node):
    node.failing = lambda: {"web": "broken"}


def pass_time(operator, seconds):
    until = operator.world.scheduler.now + seconds
    while operator.world.scheduler.step(until):
        pass


@pytest.mark.parametrize("options", [{"force": True}, {"max_failures": 1}])
def test_a_failure_or_the_loss_of_the_last_peer_withdraws_a_drain_and_a_resume_drains_in_full(options):
    operator = Operator("ab")
    progress = operator.begin(drain=60, **options)
    operator.wait(lambda: progress.stored["b"].state == "draining")
    break_for_good(operator.nodes["a"])
    report = operator.finish(progress)
    run = operator.world.truth(report.plan.task.id, "b")
    assert (states(report), run.handler_runs, run.is_drained) == ("a:unhealthy b:waiting", 0, False)
    del operator.nodes["a"].failing
    resumed_at = operator.world.scheduler.now
    assert states(operator.resume(report, ["a"])) == "a:unhealthy b:ok"
    assert run.handler_runs == 1
    assert run.passed_at > resumed_at + 58


@pytest.mark.parametrize("service", ["", "web"])
@pytest.mark.parametrize("is_after_gate", [False, True])
def test_a_service_that_vanishes_is_a_failure(service, is_after_gate):
    operator = Operator("ab")
    progress = operator.begin(service=service, canary=1, soak=30, gate=10)
    run = operator.world.truth(progress.plan.task.id, "a")
    operator.wait(lambda: run.passed_at < math.inf if is_after_gate else run.handler_runs)
    operator.nodes["a"].offers = ()
    report = operator.finish(progress)
    assert states(report) == "a:unhealthy b:waiting"
    assert "web: the node does not offer it any more" in report.nodes["a"].detail


def test_the_next_node_takes_the_place_of_a_skipped_canary_with_soak_and_pause():
    operator = Operator("abc")
    break_for_good(operator.nodes["c"])
    report = operator.resume(operator.roll(canary=1, soak=60, pause=True, gate=5), ["c"])
    assert (states(report), report.status, operator.listed()) == ("c:unhealthy a:ok b:waiting", "paused", "paused")
    assert operator.world.scheduler.now > operator.world.truth(report.plan.task.id, "a").passed_at + 58
    assert states(operator.resume(report, ["c"])) == "c:unhealthy a:ok b:ok"


@pytest.mark.parametrize(("offers", "started"), [(("web", "db"), "ab"), ((), "ab"), (("db", "cache"), "a")])
def test_a_canary_counts_only_if_it_proves_the_services_that_pass_elsewhere(offers, started):
    operator = Operator("abcd")
    operator.count_down = lambda _node: 0
    operator.nodes["a"].offers = offers
    operator.nodes["a"].failing = lambda: {name: "broken" for name in offers if name != "db"}
    report = operator.roll(canary=1, pause=True, parallel="100%")
    assert (operator.started(), report.status, operator.listed()) == (started, "paused", "paused")
    assert operator.resume(report).outcome == "ok"


def test_a_soak_that_is_cut_short_is_stopped_and_is_repeated_before_the_pause():
    operator = Operator("ab")
    progress = operator.begin(canary=1, soak=600, pause=True)
    operator.wait(lambda: progress.stored["a"].state == "ok")
    pass_time(operator, 5)
    operator.command.is_interrupted = True
    report = operator.finish(progress)
    assert report.status == operator.listed() == "stopped"
    for status, soaks in [("paused", True), ("ok", False)]:
        began = operator.world.scheduler.now
        assert operator.resume(report).status == operator.listed() == status
        assert (operator.world.scheduler.now > began + 580) == soaks


def test_a_soak_does_not_end_while_a_canary_is_dead_but_not_yet_a_failed_member():
    operator = Operator("ab")
    progress = operator.begin(canary=1, soak=3)
    operator.wait(lambda: progress.stored["a"].state == "ok")
    pass_time(operator, 1)
    operator.nodes["a"].crash()
    assert (operator.finish(progress).problems, operator.started()) == (("the canary a has failed",), "a")


def test_a_peer_whose_handler_has_failed_does_not_count_as_serving_whatever_its_tags_say():
    operator = Operator("ab")
    operator.nodes["a"].run = lambda _task, on_end: operator.nodes["a"].call_later(1, lambda: on_end(RunEnd("exit 1")))
    report = operator.roll(service="web", max_failures=1)
    assert states(report) == "a:failed b:waiting"
    assert "b has the last passing instance of web, which may be down on a" in report.problems[0]
    assert states(operator.resume(report)) == "a:failed b:ok"


@pytest.mark.parametrize("is_own", [True, False])
def test_a_drain_that_outlasts_a_success_is_named_with_its_remedy(is_own):
    operator = Operator("a")
    node = operator.nodes["a"]
    node.is_drained = True
    if not is_own:
        node.drain = lambda _task, _is_drained, done: node.call_later(0.01, lambda: done(""))
    report = operator.roll(drain=1)
    named = [text for text in report.warnings if "a still has web drained" in text and "serfmp undrain" in text]
    assert (report.outcome, len(named)) == ("ok", 0 if is_own else 1)


@pytest.mark.parametrize("replace", [False, True])
@pytest.mark.parametrize("obstacle", ["", "last instance", "held", "ended elsewhere"])
def test_a_dry_run_has_problems_if_the_real_run_is_refused(obstacle, replace):
    operator = Operator("ab")
    if obstacle == "last instance":
        break_for_good(operator.nodes["a"])
    elif obstacle:
        held = operator.roll(canary=1, pause=True)
        if obstacle == "ended elsewhere":
            send(operator.world, EndRun(held.plan.task.id))
    plan = plan_for(operator.world, 9, nodes=["b"], drain=1)
    rehearsed = operator.finish(operator.launch(plan, procedures.rehearse, replace=replace))
    real = operator.finish(operator.launch(plan, procedures.begin, replace=replace))
    is_refused = obstacle == "last instance" or (obstacle == "held" and not replace)
    assert (bool(rehearsed.problems), real.outcome == "refused") == (is_refused, is_refused)
