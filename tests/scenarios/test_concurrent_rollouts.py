"""Rollouts with different names take turns on each host, and cannot deadlock."""

import pytest
from msgspec.structs import replace

from serfmp.rollout.driver import procedures
from serfmp.rollout.node.run_host import RunEnd
from tests.rollout.world import KEEP, Operator, break_for_good, pass_time, plan_for, states
from tests.simulator.network import Conditions


def make_operator(nodes):
    operator = Operator(nodes)
    for node in operator.nodes.values():
        node.check_handler = lambda _name: None
    return operator


def run_history(seed):
    """Race rollouts that visit the hosts in different orders. Return whether any had to wait."""
    operator = make_operator("abcde"[: 2 + seed % 4])
    world, rng, rollouts = operator.world, operator.world.rng, []
    rng.seed(seed)
    world.network.conditions = Conditions(longest=0.3, loss=rng.choice((0.0, 0.05)), duplicate=0.1)

    def require_idle(_rollout, name):
        assert [key for key, run in world.runs.items() if key[1] == name and run.is_busy] == [], seed

    world.on_start = require_idle
    for number, name in enumerate(["patch", "deploy", "config"][: rng.randint(2, 3)]):
        options = {"parallel": rng.choice((1, 2, "100%")), "force": rng.random() < 0.5}
        # Without a gate, one rollout's handler is no relapse for the others, so only the waiting decides.
        plan = plan_for(world, number, name, service=rng.choice(("", "web")), drain=3, gate=0, **options)
        plan = replace(plan, targets=tuple(rng.sample(plan.targets, len(plan.targets))))
        rollouts.append((operator.launch(plan, procedures.begin), operator.command))
        pass_time(operator, rng.choice((0, 10)) * rng.random())
    operator.wait(lambda: not any(command.is_up for _, command in rollouts))
    for progress, _ in rollouts:
        # A deadlock would end in a timeout. The only valid reason to stop is to protect the last instance.
        report = progress.report()
        assert all("last passing instance" in problem for problem in report.problems), (seed, report.problems)
        if report.outcome not in {"ok", "refused"}:
            assert (progress.force, operator.resume(report).outcome) == (False, "ok"), seed
    return any("must first finish" in text for progress, _ in rollouts for text in progress.findings.warnings)


@pytest.mark.parametrize("histories", [12, pytest.param(1000, marks=[pytest.mark.release, pytest.mark.timeout(1800)])])
def test_racing_rollouts_never_overlap_on_a_host_and_never_deadlock(histories):
    assert sum(map(run_history, range(histories))) > histories / 2


def begin_patch(operator, node, **options):
    progress = operator.begin(name="patch", **{"service": "web", "drain": 20, **options})
    operator.wait(lambda: operator.nodes[node].is_drained)
    return progress


def test_a_deploy_waits_through_the_reboot_of_a_patch():
    operator = make_operator("abc")
    patch, node = begin_patch(operator, "c", nodes=["c"], reboot=True), operator.nodes["c"]
    node.run = lambda _task, _on_end: node.crash()
    deploy = operator.begin(payload=b"v2", service="web", drain=1)
    pass_time(operator, 120)
    del node.run
    node.restart(reboots=True)
    assert (states(operator.finish(deploy)), patch.report().outcome) == ("c:ok a:ok b:ok", "ok")


def test_a_deferred_deploy_does_not_drain_the_host_on_which_the_patch_relies_next():
    operator = make_operator("ab")
    patch = begin_patch(operator, "a")
    assert operator.roll(service="web", drain=1).outcome == "ok"
    operator.wait(lambda: patch.report().outcome == "ok")
    assert sorted(operator.starts) == [("a", 1), ("a", 1), ("b", 1), ("b", 1)]


def test_a_host_that_the_patch_left_drained_and_that_shuts_down_in_the_handler_fails_the_deploy():
    operator = make_operator("abc")
    begin_patch(operator, "c", nodes=["c"], reboot=True, gate=5)
    node, handlers = operator.nodes["c"], []
    node.run = lambda task, _on_end: handlers.append(task.name)
    deploy = operator.begin(service="web", drain=1)
    operator.wait(lambda: handlers)
    node.crash()
    node.restart()
    operator.wait(lambda: "deploy" in handlers)
    pass_time(operator, 1)
    node.crash()
    node.has_left = True
    assert operator.finish(deploy).outcome == "failed"


@pytest.mark.parametrize(
    ("patch", "other", "outcome"),
    [
        ({}, {"service": "web"}, "unfinished"),
        ({}, {"drain": 1}, "unfinished"),
        ({}, {}, "ok"),
        ({}, {"service": "api", "gate": 0}, "ok"),
        ({"restart": True}, {"service": "api", "gate": 0}, "unfinished"),
        ({"restart": True}, {}, "unfinished"),
        ({"restart": True}, {"gate": 0}, "ok"),
    ],
)
def test_only_a_conflicting_run_waits_and_only_until_its_timeout(patch, other, outcome):
    operator = make_operator("ab")
    operator.nodes["b"].offers = ("web", "api")
    begin_patch(operator, "b", nodes=["b"], drain=100, **patch)
    report = operator.roll(nodes=["b"], timeout=30, **other)
    assert (report.outcome, "waiting for another rollout to finish on b" in str(report.problems)) == (
        outcome,
        outcome != "ok",
    )


def test_a_host_catches_up_only_after_its_patch():
    operator = make_operator("ab")
    operator.roll(payload=b"v2", **KEEP)
    operator.add("c").check_handler = lambda _name: None
    begin_patch(operator, "c", nodes=["c"])
    assert operator.lacking()["c"] == ("waiting", "must first finish rollout 00000002 of 'patch'")
    pass_time(operator, 100)
    assert operator.lacking() == {}


def begin_hung_patch(operator, name):
    """Return a function that lets the patch finish."""
    node, ends = operator.nodes[name], []
    node.run = lambda _task, on_end: ends.append(on_end)
    begin_patch(operator, name, nodes=[name], timeout=3600)
    operator.wait(lambda: ends)
    del node.run
    return lambda: ends[0](RunEnd())


@pytest.mark.parametrize("options", [{}, {"canary": 1, "soak": 30}, {"parallel": 2}])
def test_a_hung_patch_holds_up_no_other_host_and_is_no_success(options):
    operator = make_operator("abcd")
    finish_patch = begin_hung_patch(operator, "c")
    progress = operator.begin(payload=b"v1", timeout=100, **KEEP, **options)
    operator.wait(lambda: any("up to 100s" in wait and "-skip=c" in wait for wait in progress.findings.waits))
    report = operator.finish(progress)
    assert (report.outcome, states(report), operator.desired()) == ("unfinished", "c:waiting a:ok b:ok d:ok", None)
    finish_patch()
    assert (operator.resume(report).outcome, operator.lacking()) == ("ok", {})


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_host_that_becomes_free_waits_for_the_soak_of_the_canary_that_replaced_it(is_resumed):
    operator = make_operator("abc")
    finish_patch = begin_hung_patch(operator, "c")
    progress = operator.begin(service="web", drain=1, canary=1, soak=200)
    operator.wait(lambda: progress.targets["a"].stored.state == "ok")
    finish_patch()
    if is_resumed:
        operator.command.crash()
        progress = operator.launch(progress.plan, procedures.resume)
    pass_time(operator, 150)
    assert states(progress.report()) == "c:waiting a:ok b:waiting"
    assert operator.finish(progress).outcome == "ok"


@pytest.mark.parametrize("outage", ["service", "host"])
def test_a_planned_restart_of_a_finished_host_does_not_fail_the_deploy(outage):
    operator = make_operator("abcd")
    node, deploy = operator.nodes["b"], operator.begin(payload=b"v2", service="web", drain=20, keep=True)
    command = operator.command
    operator.wait(lambda: node.installed)

    def restart(_task, on_end):
        node.healthy_at = operator.world.scheduler.now + 60
        if outage == "host":
            node.crash()
            operator.world.scheduler.after(60, lambda: node.restart(reboots=True))
        else:
            on_end(RunEnd())

    node.run = restart
    patch = operator.begin(name="patch", nodes=["b"], service="web", drain=3, reboot=outage == "host")
    operator.wait(lambda: not (command.is_up or operator.command.is_up))
    assert (deploy.report().outcome, patch.report().outcome, deploy.findings.is_kept) == ("ok", "ok", True)


def test_a_rollout_that_does_not_drain_the_canary_excuses_no_crash():
    operator = make_operator("abc")
    node, deploy = operator.nodes["a"], operator.begin(service="web", drain=1, canary=1, soak=30)
    operator.wait(lambda: deploy.targets["a"].stored.state == "ok")
    node.run = lambda _task, _on_end: break_for_good(node)
    operator.begin(name="patch", nodes=["a"], service="web", drain=0)
    pass_time(operator, 100)
    assert states(deploy.report()) == "a:unhealthy b:waiting c:waiting"
