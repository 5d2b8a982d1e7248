"""Which targets start when: canaries, the soak and the budget of failures."""

import math

import pytest

from serfmp.rollout.cluster import ClusterView
from serfmp.rollout.messages import StartRun, decode_request
from tests.rollout.world import (
    Operator,
    break_for_good,
    fail_handlers,
    pass_time,
    states,
)


def end(node, *, has_left):
    node.crash()
    node.has_left = has_left


@pytest.mark.parametrize("has_left", [True, False])
@pytest.mark.parametrize(("nodes", "state"), [([], "skipped"), (["a", "b", "c"], "unknown")])
def test_a_target_that_is_gone_at_its_turn_is_judged_only_if_it_is_named(has_left, nodes, state):
    operator = Operator("abc")
    progress = operator.begin(nodes=nodes, max_failures=1)
    operator.wait(operator.started)
    end(operator.nodes["b"], has_left=has_left)
    report = operator.finish(progress)
    assert (states(report), report.outcome) == (f"a:ok b:{state} c:ok", "failed" if nodes else "ok")
    operator.nodes["b"].restart()
    assert operator.roll().outcome == "ok"


@pytest.mark.parametrize(
    ("during", "has_left", "outcome"),
    [
        ("draining", True, "ok"),
        ("running", True, "failed"),
        ("running", False, "failed"),
        ("ok", True, "ok"),
        ("ok", False, "failed"),
    ],
)
def test_a_host_that_vanishes_is_judged_only_if_the_release_may_be_the_cause(during, has_left, outcome):
    operator = Operator("abc")
    if during == "running":
        operator.nodes["a"].run = lambda _task, _on_end: None
    progress = operator.begin(drain=30)
    operator.wait(lambda: progress.targets["a"].stored.state == during)
    end(operator.nodes["a"], has_left=has_left)
    ended_at = operator.world.scheduler.now
    report = operator.finish(progress)
    assert report.outcome == outcome
    assert operator.world.scheduler.now < ended_at + 120
    assert operator.resume(report, ["a"]).outcome == "ok"


def test_a_release_that_kills_its_host_at_once_reaches_no_other():
    operator = Operator("abc")
    for node in operator.nodes.values():
        node.run = lambda _task, _on_end, node=node: node.crash()
    assert states(operator.roll()) == "a:unknown b:waiting c:waiting"


@pytest.mark.parametrize(
    ("event", "soak"), [("drained before", 0), ("drained before", 5), ("drained", 5), ("leaves", 5)]
)
def test_a_host_that_gets_no_requests_is_no_canary(event, soak):
    operator = Operator("abc")
    first = operator.nodes["a"]
    first.is_drained = event == "drained before"
    first.drain = lambda _task, _is_drained, done: first.call_later(0.01, lambda: done(""))
    progress = operator.begin(canary=1, soak=soak, pause=True)
    operator.wait(lambda: progress.targets["a"].stored.state == "ok")
    first.is_drained |= event == "drained"
    if event == "leaves":
        end(first, has_left=True)
    report = operator.finish(progress)
    assert (states(report), report.canaries, report.status) == ("a:ok b:ok c:waiting", ("b",), "paused")
    assert operator.world.scheduler.now > operator.world.truth(report.plan.task.id, "b").passed_at + 0.96 * soak
    assert operator.resume(report).outcome == "ok"


def test_a_host_that_the_release_repairs_is_the_canary_so_that_the_only_good_one_waits():
    operator = Operator("ab")
    operator.nodes["b"].healthy_at = math.inf
    report = operator.roll(canary=1, soak=20, pause=True, drain=1)
    assert (states(report), report.status) == ("b:ok a:waiting", "paused")


def test_a_host_that_was_drained_for_its_end_may_leave_during_its_run():
    operator = Operator("abc")
    doomed = operator.nodes["c"]
    doomed.is_drained, doomed.run = True, lambda _task, _on_end: end(doomed, has_left=True)
    assert states(operator.roll()) == "c:skipped a:ok b:ok"


@pytest.mark.parametrize("flag", ["reboot", "restart"])
def test_a_drained_host_that_does_not_return_from_its_reboot_stops_the_rollout(flag):
    operator = Operator("abc")
    broken = operator.nodes["c"]
    broken.is_drained, broken.run = True, lambda _task, _on_end: end(broken, has_left=True)
    report = operator.roll(drain=0, **{flag: True})
    assert (report.outcome, operator.started()) == ("failed", "")


def test_a_driver_in_doubt_does_not_wait_the_whole_timeout_for_a_silent_target():
    operator = Operator("ab")
    progress = operator.begin(timeout=2000)
    operator.wait(operator.started)
    operator.command.view = lambda: ClusterView((), "it may be cut off")
    operator.nodes["a"].crash()
    lost_at = operator.world.scheduler.now
    assert "a is not responding, and it may be cut off" in operator.finish(progress).problems[0]
    assert operator.world.scheduler.now < lost_at + 100


def test_a_host_that_stays_sick_is_within_the_budget_and_no_failed_canary():
    operator = Operator("abc")
    break_for_good(operator.nodes["c"])
    assert states(operator.roll(canary=1, gate=5, max_failures=1)) == "c:unhealthy a:ok b:ok"


def test_an_interrupt_withdraws_a_drain_that_still_waits():
    operator = Operator("ab")
    progress = operator.begin(drain=60)
    operator.wait(lambda: progress.targets["a"].stored.state == "draining")
    operator.command.is_interrupted = True
    assert (states(operator.finish(progress)), operator.nodes["a"].is_drained) == ("a:waiting b:waiting", False)


def test_an_agent_that_does_not_return_from_its_restart_is_reported_after_30_s_and_stops_the_rollout():
    operator = Operator("abc")
    progress = operator.begin(restart=True, gate=500, timeout=600)
    operator.wait(operator.started)
    started = operator.started()
    operator.nodes[started].crash()
    pass_time(operator, 20)
    assert not progress.report().warnings  # every restart looks like this for a while
    pass_time(operator, 20)
    assert [text for text in progress.report().warnings if f"the agent on {started} has not come back" in text]
    report = operator.finish(progress)
    assert (report.outcome, report.nodes[started].state, operator.started()) == ("failed", "unknown", started)


def test_an_agent_in_doubt_starts_no_node():
    operator = Operator("ab")
    progress = operator.begin()
    operator.command.view = lambda: ClusterView((), "the agent has not joined its cluster")
    report = operator.finish(progress)
    assert (report.outcome, operator.started()) == ("refused", "")
    assert [text.partition(";")[0] for text in report.problems] == [
        "no nodes can start while the agent has not joined its cluster"
    ]


def test_the_next_node_takes_the_place_of_a_skipped_canary_with_soak_and_pause():
    operator = Operator("abc")
    break_for_good(operator.nodes["c"])
    report = operator.resume(operator.roll(canary=1, soak=60, pause=True, gate=5), ["c"])
    assert (states(report), report.status, operator.listed()) == ("c:unhealthy a:ok b:waiting", "paused", "paused")
    assert operator.world.scheduler.now > operator.world.truth(report.plan.task.id, "a").passed_at + 58
    assert states(operator.resume(report, ["c"])) == "c:unhealthy a:ok b:ok"


def test_a_soak_that_is_cut_short_is_stopped_and_is_repeated_before_the_pause():
    operator = Operator("ab")
    progress = operator.begin(canary=1, soak=600, pause=True)
    operator.wait(lambda: progress.targets["a"].stored.state == "ok")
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
    operator.wait(lambda: progress.targets["a"].stored.state == "ok")
    pass_time(operator, 1)
    operator.nodes["a"].crash()
    assert (operator.finish(progress).problems, operator.started()) == (("canary a failed",), "a")


@pytest.mark.parametrize(
    ("failing", "options", "started"),
    [
        ("a", {}, "a"),
        ("ab", {"max_failures": 1}, "ab"),
        ("a", {"max_failures": 1}, "abcd"),
        ("b", {"max_failures": 1, "canary": 2}, "ab"),
        ("c", {"max_failures": 1, "canary": 2}, "abcd"),
    ],
)
def test_a_rollout_halts_at_a_failed_canary_or_beyond_its_budget(failing, options, started):
    operator = Operator("abcd")
    for name in failing:
        fail_handlers(operator.nodes[name])
    report = operator.roll(**options)
    finished = "".join(name for name, status in report.nodes.items() if status.state in {"ok", "failed"})
    assert (report.outcome, finished) == ("failed", started)


def test_no_target_starts_beside_a_canary():
    operator = Operator("abc")
    fail_handlers(operator.nodes["a"])
    assert states(operator.roll(canary=1, parallel=3)) == "a:failed b:waiting c:waiting"


def test_a_gate_that_is_longer_than_the_timeout_is_awaited_to_its_verdict():
    operator = Operator("a")
    break_for_good(operator.nodes["a"])
    assert states(operator.roll(timeout=10, gate=120)) == "a:unhealthy"


def watch_starts(operator):
    """Return a list that gets, for each request to start, whether it is direct."""
    starts = []

    def on_query(query):
        if isinstance(decode_request(query.payload), StartRun):
            starts.append(query.is_direct)

    operator.command.on_query = on_query
    return starts


@pytest.mark.parametrize("restart", [False, True])
def test_targets_that_respond_are_asked_without_gossip_unless_their_agents_restart(restart):
    operator = Operator("abc")
    progress = operator.begin(drain=20, restart=restart, force=True)
    starts = watch_starts(operator)
    operator.finish(progress)
    assert set(starts) == {not restart}


def test_a_target_that_direct_queries_do_not_reach_is_started_by_gossip():
    operator = Operator("ab")
    receive = operator.nodes["b"].receive
    operator.nodes["b"].receive = lambda query, respond: query.is_direct or receive(query, respond)
    assert states(operator.roll()) == "a:ok b:ok"
