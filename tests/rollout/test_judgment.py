"""What a driver and a node decide in given situations, with simulated hosts."""

import math

import pytest

from serfmp.rollout import inquiries, procedures
from serfmp.rollout.cluster import ClusterView
from serfmp.rollout.messages import EndRun, StartRun, claims, decode, encode, pack_plan
from serfmp.rollout.progress import RolloutProgress
from serfmp.rollout.records import RECORDS_LIMIT, RunRecord
from serfmp.sim.rollout_hosts import SimulatedCommand
from tests.rollout.test_node import make_world, plan_for, send


class Operator:
    """Runs commands in a world of tagged nodes. `starts` has each node with the number that were down or busy."""

    def __init__(self, nodes):
        self.world = make_world(nodes)
        self.nodes = self.world.nodes
        self.starts = []
        self.world.on_start = lambda _rollout, node: self.starts.append((node, self.count_down(node)))
        self._number = 0

    def count_down(self, starting):
        busy = {node for (_, node), run in self.world.runs.items() if run.is_busy}
        return len({starting, *busy, *(name for name, node in self.nodes.items() if node.tags["svc.web"] != "80")})

    def begin(self, replace=False, **options):
        self._number += 1
        return self.launch(plan_for(self.world, self._number, **options), procedures.begin, replace=replace)

    def launch(self, plan, procedure, skip=(), **arguments):
        self.command, progress = SimulatedCommand(self.world, "a"), RolloutProgress(plan, skip)
        self.command.drive(procedure(progress, self.command, **arguments), lambda: None)
        return progress

    def wait(self, condition):
        until = self.world.scheduler.now + 3000
        while not condition():
            assert self.world.scheduler.step(until)

    def finish(self, progress):
        self.wait(lambda: not self.command.is_up)
        return progress.report()

    def roll(self, **options):
        return self.finish(self.begin(**options))

    def resume(self, report, skip=()):
        return self.finish(self.launch(report.plan, procedures.resume, skip))

    def listed(self):
        found, command = [], SimulatedCommand(self.world, "a")

        def procedure():
            found.extend((yield from inquiries.list_all(list(self.nodes)))[0])

        command.drive(procedure(), lambda: None)
        self.wait(lambda: not command.is_up)
        return max(found, key=lambda summary: summary.task.id).status

    def started(self):
        return "".join(node for node, _ in self.starts)


def states(report):
    return " ".join(f"{node}:{status.state}" for node, status in report.nodes.items())


def test_nodes_that_are_out_of_service_go_first_and_count_in_the_window():
    operator = Operator("abcde")
    operator.nodes["d"].healthy_at = math.inf
    operator.nodes["d"].failing = lambda: {"web": "still broken"}
    report = operator.roll(parallel=2, drain=1, gate=5, max_failures=1)
    assert states(report) == "d:unhealthy a:ok b:ok c:ok e:ok"
    assert max(down for _, down in operator.starts) == 2


@pytest.mark.parametrize(
    ("options", "outcome"),
    [({"drain": 1}, "refused"), ({"service": "web"}, "refused"), ({}, "ok"), ({"drain": 1, "force": True}, "ok")],
)
def test_the_last_passing_instance_starts_only_by_force_or_without_drain_and_service(options, outcome):
    operator = Operator("ab")
    operator.nodes["b"].healthy_at = math.inf
    report = operator.roll(nodes=["a"], **options)
    assert (report.outcome, report.is_ended) == (outcome, True)
    assert any("last passing instance of web, which is down on b" in text for text in report.problems) == (
        outcome == "refused"
    )


@pytest.mark.parametrize("nodes", ["a", "abc"])
def test_a_window_for_all_nodes_leaves_one_of_several_instances_in_service(nodes):
    operator = Operator(nodes)
    assert operator.roll(parallel="100%", drain=1).outcome == "ok"
    assert max(down for _, down in operator.starts) == max(1, len(nodes) - 1)


def test_a_service_that_failed_before_is_named_but_not_one_that_the_last_release_broke():
    operator = Operator("a")
    node = operator.nodes["a"]
    node.offers = ("web", "cache")
    assert operator.roll(drain=1).nodes["a"].detail == "not verified, because it failed before the start: cache"
    node.offers, node.unverified = ("web", "db"), lambda _since: node.failing()
    node.failing = lambda: {"web": "broken"} if len(operator.starts) > 1 else {}
    assert [states(operator.roll(drain=1, gate=5)) for _ in range(2)] == ["a:unhealthy"] * 2


@pytest.mark.parametrize(("options", "started"), [({"canary": 1, "soak": 60}, "a"), ({"drain": 30}, "ab")])
def test_a_release_that_crashes_after_its_gate_stops_the_rollout(options, started):
    operator = Operator("abc")
    progress = operator.begin(force=True, **options)
    operator.wait(lambda: progress.stored["a"].state == "ok")
    operator.world.truth(progress.plan.task.id, "a").falls_at = operator.world.scheduler.now + 10
    report = operator.finish(progress)
    assert (report.nodes["a"].detail, operator.started()) == ("failed after its gate: web: connection refused", started)
    assert report.status == operator.listed() == "stopped"
    assert operator.resume(report).outcome == "failed"


def test_a_finished_node_that_dies_before_the_end_is_no_success_in_any_command():
    operator = Operator("ab")
    progress = operator.begin()
    operator.wait(lambda: operator.started() == "ab")
    operator.nodes["a"].crash()
    report = operator.finish(progress)
    operator.nodes["a"].restart()
    assert (report.outcome, report.status, operator.listed()) == ("failed", "ended", "ended")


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
    operator.wait(lambda: progress.stored["a"].state == "ok")
    operator.command.is_interrupted = True
    report = operator.finish(progress)
    assert (report.outcome, operator.listed()) == ("interrupted", "stopped")
    assert operator.resume(report).outcome == "ok"


@pytest.mark.parametrize("has_left", [True, False])
def test_a_target_that_is_gone_at_its_turn_is_one_failure_and_is_freed_when_it_returns(has_left):
    operator = Operator("abc")
    progress = operator.begin(max_failures=1, drain=10, force=True)
    operator.wait(operator.started)
    operator.nodes["b"].crash()
    operator.nodes["b"].has_left = has_left
    assert states(operator.finish(progress)) == "a:ok b:unknown c:ok"
    operator.nodes["b"].restart()
    assert operator.roll().outcome == "ok"


def test_an_agent_in_doubt_starts_no_node():
    operator = Operator("ab")
    progress = operator.begin()
    operator.command.view = lambda: ClusterView((), "the agent has not joined its cluster")
    report = operator.finish(progress)
    assert (report.outcome, operator.started()) == ("refused", "")
    assert report.problems == ("no node starts while the agent has not joined its cluster",)


@pytest.mark.parametrize("skip", [(), ("a",)])
def test_a_forgotten_rollout_is_never_resumed_and_does_not_block_the_next(skip):
    operator = Operator("ab")
    progress = operator.begin(canary=1, pause=True)
    old = operator.finish(progress)
    send(operator.world, EndRun(old.plan.task.id))
    for number in range(100, 100 + RECORDS_LIMIT):
        plan = plan_for(operator.world, number, nodes=["a"])
        for request in (*claims(plan.task.id, pack_plan(plan)), StartRun(plan.task.id), EndRun(plan.task.id)):
            send(operator.world, request)
    operator.starts.clear()
    assert (operator.resume(old, skip).outcome, operator.started()) == ("refused", "")
    assert operator.roll().outcome == "ok"


@pytest.mark.parametrize("fields", [9, None])
def test_a_clone_holds_no_name_also_with_a_record_of_level_0(fields):
    operator = Operator("abc")
    operator.roll(nodes=["a|b"], canary=1, pause=True)
    for rollout, content in operator.nodes["a"].files.items():
        record = decode(content, RunRecord)
        kept = [getattr(record, name) for name in record.__struct_fields__[:fields]]
        operator.nodes["c"].files[rollout] = encode(RunRecord(*kept))
    operator.nodes["c"].restart()
    assert operator.roll(nodes=["c"]).outcome == "ok"


def test_a_rollback_replaces_a_rollout_that_waits_at_a_gate_and_ends_its_drain():
    operator = Operator("ab")
    node = operator.nodes["a"]
    bad = operator.begin(drain=1, gate=2000, timeout=3000)
    operator.wait(lambda: operator.world.truth(bad.plan.task.id, "a").is_in_handler)
    node.healthy_at = math.inf
    operator.wait(lambda: bad.stored["a"].state == "checking")
    assert operator.roll().outcome == "refused"
    assert (operator.roll(replace=True).outcome, node.is_drained) == ("ok", False)
    assert states(bad.report()) == "a:interrupted b:skipped"
