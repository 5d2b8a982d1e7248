"""Beginning, resuming and replacing rollouts, and the dry run."""

import math

import pytest

from serfmp.rollout.cluster import ClusterView
from serfmp.rollout.driver import procedures, status_queries
from serfmp.rollout.messages import ENTRIES_LIMIT, EndRun, StartRun, claims, pack_plan
from serfmp.rollout.node.run_host import RunEnd
from tests.rollout.world import Operator, break_for_good, fail_handlers, plan_for, send, states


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
        polled = operator.roll(canary=1, pause=True)
        if obstacle == "ended elsewhere":
            send(operator.world, EndRun(polled.plan.task.id))
    plan = plan_for(operator.world, 9, nodes=["b"], drain=1)
    dry = operator.finish(operator.launch(plan, procedures.dry_run, replace=replace))
    real = operator.finish(operator.launch(plan, procedures.begin, replace=replace))
    is_refused = obstacle == "last instance" or (obstacle == "held" and not replace)
    assert (bool(dry.problems), real.outcome == "refused") == (is_refused, is_refused)


def test_a_finished_node_that_dies_before_the_end_is_no_success_in_any_command():
    operator = Operator("ab")
    progress = operator.begin()
    operator.wait(lambda: operator.started() == "ab")
    operator.nodes["a"].crash()
    report = operator.finish(progress)
    operator.nodes["a"].restart()
    assert (report.outcome, report.status, operator.listed()) == ("failed", "ended", "ended")


@pytest.mark.parametrize("skip", [(), ("a",)])
def test_a_forgotten_rollout_is_never_resumed_and_does_not_block_the_next(skip):
    operator = Operator("ab")
    progress = operator.begin(canary=1, pause=True)
    old = operator.finish(progress)
    send(operator.world, EndRun(old.plan.task.id))
    for number in range(100, 100 + ENTRIES_LIMIT):
        plan = plan_for(operator.world, number, nodes=["a"])
        for request in (*claims(plan.task.id, pack_plan(plan)), StartRun(plan.task.id), EndRun(plan.task.id)):
            send(operator.world, request)
    operator.starts.clear()
    assert (operator.resume(old, skip).is_ended, operator.started()) == (True, "")
    assert operator.roll().outcome == "ok"


def test_a_rollback_replaces_a_rollout_that_waits_at_a_gate_and_ends_its_drain():
    operator = Operator("ab")
    node = operator.nodes["a"]
    bad = operator.begin(drain=1, gate=2000, timeout=3000)
    operator.wait(lambda: operator.world.truth(bad.plan.task.id, "a").is_in_handler)
    node.healthy_at = math.inf
    operator.wait(lambda: bad.targets["a"].stored.state == "checking")
    assert operator.roll().outcome == "refused"
    assert (operator.roll(replace=True).outcome, node.is_drained) == ("ok", False)
    assert states(bad.report()) == "a:interrupted b:skipped"


def test_a_resume_is_refused_if_a_target_has_lost_its_record():
    operator = Operator("abc")
    paused = operator.roll(canary=1, pause=True)
    operator.nodes["c"].files.clear()
    operator.nodes["c"].restart()
    report = operator.resume(paused)
    assert (report.outcome, operator.started()) == ("refused", "a")
    assert report.problems == ("c has no record of this rollout, and may already have run the handler",)


@pytest.mark.parametrize(("nodes", "outcome"), [([], "ok"), (["a|b|c"], "refused")])
def test_a_host_that_has_just_died_is_left_out_unless_it_is_named(nodes, outcome):
    operator = Operator("abc")
    operator.nodes["b"].crash()
    plan = plan_for(operator.world, 1, nodes=nodes)
    dry = operator.finish(operator.launch(plan, procedures.dry_run))
    report = operator.finish(operator.launch(plan, procedures.begin))
    assert (report.outcome, dry.problems) == (outcome, report.problems[:2])
    assert report.absent == ({"b": "failed"} if outcome == "ok" else {})


@pytest.mark.parametrize(("options", "outcome"), [({}, "ok"), ({"reboot": True}, "refused")])
def test_a_resume_goes_on_without_an_absent_host_unless_that_may_be_rebooting(options, outcome):
    operator = Operator("abc")
    paused = operator.roll(canary=1, pause=True, **options)
    operator.nodes["c"].crash()
    assert operator.resume(paused).outcome == outcome
    assert operator.resume(paused, ["c"]).outcome == "ok"


def test_a_skip_at_a_resume_ends_as_ok_like_one_at_the_start():
    operator = Operator("abc")
    fail_handlers(operator.nodes["b"])
    report = operator.resume(operator.roll(drain=1), ["b"])
    assert (states(report), report.outcome, operator.listed()) == ("a:ok b:failed c:ok", "ok", "ok")
    assert report.warnings == (
        "b still has web drained; to restore it, run 'serfmp undrain' there once it is fit to serve",
    )


def test_a_rollout_that_has_reached_no_node_is_not_ok():
    operator = Operator("ab")
    operator.nodes["b"].crash()
    assert operator.roll(nodes=["[b]"]).outcome == "unfinished"


@pytest.mark.parametrize("options", [{}, {"gate": 0}, {"drain": 1}])
def test_a_rollout_that_is_replaced_in_its_last_run_is_not_ok_in_any_command(options):
    operator = Operator("a")
    operator.nodes["a"].run = lambda _task, on_end: operator.nodes["a"].call_later(5, lambda: on_end(RunEnd()))
    replaced = operator.begin(**options)
    driver = operator.command
    operator.wait(lambda: replaced.targets["a"].stored.state == "running")
    assert operator.roll(replace=True).outcome == "ok"
    operator.wait(lambda: not driver.is_up)
    for report in (replaced.report(), operator.resume(replaced.report())):
        assert (states(report), report.outcome, report.status) == ("a:ok", "unfinished", "ended")
    listed, _ = operator.inquire(status_queries.list_all(["a"]))
    assert [one.status for one in listed] == ["ended", "ok"]


def test_an_abort_after_the_end_leaves_a_success():
    operator = Operator("ab")
    plan = operator.roll().plan
    report = operator.finish(operator.launch(plan, lambda progress, _host: procedures.abort(progress)))
    assert (report.outcome, report.problems, operator.listed()) == ("ok", (), "ok")


@pytest.mark.parametrize(
    ("options", "after", "drained"),
    [
        ({"canary": 1, "soak": 100, "drain": 1}, "a", "a"),
        ({"canary": 1, "soak": 100}, "a", ""),
        ({"canary": 3, "soak": 100, "drain": 1}, "abc", ""),
        ({"canary": 1, "soak": 1, "drain": 60}, "ab", ""),
    ],
)
def test_an_outage_of_all_hosts_drains_only_a_canary_in_its_soak(options, after, drained):
    operator = Operator("abc")
    progress = operator.begin(**options)
    operator.wait(lambda: all(progress.targets[node].stored.state == "ok" for node in after))
    for node in operator.nodes.values():
        break_for_good(node)
    report = operator.finish(progress)
    assert (report.outcome, "".join(name for name, node in operator.nodes.items() if node.is_drained)) == (
        "failed",
        drained,
    )
    assert any("a still has web drained" in text for text in report.warnings) == bool(drained)


@pytest.mark.parametrize(("is_other_down", "warnings"), [(True, 1), (False, 0)])
@pytest.mark.parametrize("procedure", [procedures.begin, procedures.dry_run])
def test_force_says_when_it_gives_up_the_last_instance(procedure, is_other_down, warnings):
    operator = Operator("ab")
    if is_other_down:
        break_for_good(operator.nodes["a"])
    plan = plan_for(operator.world, 1, nodes=["b"] if is_other_down else [], drain=1, force=True)
    report = operator.finish(operator.launch(plan, procedure))
    assert (report.problems, sum("expect an outage" in text for text in report.warnings)) == ((), warnings)


def test_a_refusal_for_doubt_has_only_the_problem_with_the_cure():
    operator = Operator("abcd")
    plan = plan_for(operator.world, 1)
    for name in "cd":
        operator.nodes[name].crash()
    progress = operator.launch(plan, procedures.begin)
    operator.command.view = lambda: ClusterView((), "it may be cut off; force-leave")
    assert operator.finish(progress).problems == ("it may be cut off; force-leave",)
