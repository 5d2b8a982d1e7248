"""Hosts that come after a rollout with -keep get its release by themselves, and do no harm."""

import math
import re

import pytest
from msgspec.structs import replace

from serfmp.rollout.driver import procedures, status_queries
from serfmp.rollout.driver.keep import make_release
from serfmp.rollout.messages import ENTRIES_LIMIT, EndRun, StartRun, claims, decode, encode, pack_plan, unpack_plan
from serfmp.rollout.node.catch_up import RETRY
from serfmp.rollout.node.run_host import RunEnd
from serfmp.rollout.node.run_store import StoredRun
from tests.rollout.world import KEEP, Operator, break_for_good, fail_handlers, pass_time, plan_for, send


def deployed(nodes="ab", **options):
    operator = Operator(nodes)
    assert operator.roll(payload=b"v2", **KEEP, **options).outcome == "ok"
    operator.starts.clear()
    return operator


def test_hosts_that_serve_nothing_go_at_once():
    operator = deployed()
    for name in "cd":
        operator.add(name).healthy_at = math.inf
    operator.spread()
    pass_time(operator, 0.9)
    assert sorted(operator.started()) == ["c", "d"]
    pass_time(operator, 60)
    assert operator.installed() == dict.fromkeys("abcd", b"v2")
    assert (operator.lacking(), operator.count_down("a")) == ({}, 1)


def test_hosts_that_serve_go_one_after_another():
    operator = deployed()
    for name in "cde":
        operator.add(name)
    operator.spread()
    pass_time(operator, 200)
    assert operator.starts == [("c", 1), ("d", 1), ("e", 1)]


def add_clones(operator, names):
    clones = [operator.add(name) for name in names]
    for clone in clones:
        clone.synchronized_at = operator.world.scheduler.now
    operator.spread()
    return clones


def test_clones_leave_service_immediately_even_during_a_soak_and_beside_a_silent_host():
    operator = deployed("abc")
    progress = operator.begin(payload=b"v3", canary=1, soak=300, **KEEP)
    operator.wait(lambda: progress.targets["a"].stored.state == "ok")
    operator.nodes["c"].crash()
    clones = add_clones(operator, "def")
    pass_time(operator, 1)
    assert [clone.is_drained for clone in clones] == [True] * 3


@pytest.mark.parametrize(("reboots", "drained"), [(False, 1), (True, 2)])
def test_hosts_whose_agents_restart_take_turns_unless_they_have_rebooted(reboots, drained):
    operator = deployed("abcde")
    behind = [operator.nodes[name] for name in "de"]
    for node in behind:
        node.crash()
    pass_time(operator, 10)
    operator.roll(payload=b"v3", **KEEP)
    for node in behind:
        fail_handlers(node)
        node.synchronized_at = operator.world.scheduler.now
        node.restart(reboots=reboots)
    operator.spread()
    pass_time(operator, 60)
    assert sum(node.is_drained for node in behind) == drained


def test_clones_take_turns_if_no_host_served_the_release_when_they_arrived():
    operator = deployed("a")
    break_for_good(operator.nodes["a"])
    add_clones(operator, "cde")
    pass_time(operator, 200)
    assert operator.starts == [("c", 2), ("d", 2), ("e", 2)]  # itself and a


def test_a_host_that_failed_to_catch_up_serves_only_while_no_other_instance_passes():
    operator = deployed("a")
    (clone,) = add_clones(operator, "b")
    fail_handlers(clone)
    pass_time(operator, 5)
    assert clone.is_drained
    break_for_good(operator.nodes["a"])
    pass_time(operator, 3)
    assert not clone.is_drained
    pass_time(operator, 200)
    assert (operator.started(), "last passing instance" in operator.lacking()["b"][1]) == ("b", True)
    del operator.nodes["a"].failing
    pass_time(operator, 10)
    assert clone.is_drained


def test_a_failed_host_that_serves_does_not_wait_for_a_host_that_waits_for_it():
    operator = Operator("a")
    operator.roll(payload=b"v2", service="web", keep=True)
    fail_handlers(operator.add("c"))
    operator.spread()
    pass_time(operator, 5)
    operator.add("b")
    operator.spread()
    del operator.nodes["c"].run
    pass_time(operator, 100)
    assert operator.lacking() == {}


def test_the_only_instance_retries_without_a_drain():
    operator = deployed("a")
    operator.nodes["a"].offers, operator.world.on_start = (), lambda *_: None
    (clone,) = add_clones(operator, "b")
    fail_handlers(clone)
    pass_time(operator, 8)
    del clone.run
    operator.wait(lambda: clone.is_drained or clone.installed)
    assert (clone.is_drained, clone.installed) == (False, b"v2")


def test_the_last_passing_instance_waits_for_another():
    operator = deployed("a")
    break_for_good(operator.nodes["a"])
    operator.add("b")
    operator.spread()
    pass_time(operator, 100)
    assert operator.lacking() == {
        "b": ("waiting", "has the last passing instance of web, and is waiting for another to pass")
    }
    del operator.nodes["a"].failing
    pass_time(operator, 60)
    assert operator.lacking() == {}


def test_a_host_returns_to_service_if_it_becomes_the_last_instance_in_its_drain():
    operator = Operator("a")
    operator.roll(payload=b"v2", **{**KEEP, "drain": 30})
    late = operator.add("b")
    operator.spread()
    operator.wait(lambda: late.is_drained)
    break_for_good(operator.nodes["a"])
    pass_time(operator, 100)
    assert (late.is_drained, late.installed) == (False, b"")


def test_a_host_that_fails_stays_drained_stops_the_others_and_tries_again_without_filling_its_disk():
    operator = deployed()
    broken = operator.add("c")
    fail_handlers(broken)
    operator.add("d")
    operator.spread()
    pass_time(operator, 30 * RETRY)
    lacking = operator.lacking()
    assert lacking["c"] == ("failed", "failed to catch up and will retry: exit 1")
    assert lacking["d"] == ("waiting", "is waiting for c (failed to catch up)")
    assert (broken.is_drained, len(broken.files), operator.started()) == (True, 2, "c" * 7)
    del broken.run
    pass_time(operator, 400)
    assert (operator.lacking(), broken.is_drained) == ({}, False)


@pytest.mark.parametrize("later", [{"canary": 1, "pause": True, **KEEP}, {"nodes": ["a"]}])
def test_catching_up_undoes_no_later_rollout(later):
    operator = deployed()
    operator.roll(payload=b"v3", **later)
    node = operator.nodes["a"]
    node.check_handler = lambda _name: None
    for number in range(100, 100 + ENTRIES_LIMIT):  # other rollouts must not displace the evidence
        plan = plan_for(operator.world, number, name="uptime", nodes=["a"], gate=0)
        for request in (*claims(plan.task.id, pack_plan(plan)), StartRun(plan.task.id), EndRun(plan.task.id)):
            send(operator.world, request)
    operator.starts.clear()
    node.crash()
    node.restart()
    pass_time(operator, 100)
    assert (operator.started(), operator.lacking()["a"][0]) == ("", "later")


def test_a_skipped_host_is_left_alone_until_the_next_release():
    operator = deployed("abc", skip=["c"])
    pass_time(operator, 100)
    assert (operator.started(), operator.lacking()) == ("", {"c": ("skipped", "was excluded with -skip")})
    operator.nodes["c"].crash()
    pass_time(operator, 10)
    operator.roll(payload=b"v3", **KEEP)
    operator.nodes["c"].restart()
    operator.spread()
    pass_time(operator, 60)
    assert operator.installed() == dict.fromkeys("abc", b"v3")


@pytest.mark.parametrize(("is_rebuilt", "lacking"), [(False, ["c"]), (True, [])])
def test_a_target_that_a_resume_has_skipped_catches_up_only_if_it_is_rebuilt(is_rebuilt, lacking):
    operator = Operator("abc")
    fail_handlers(operator.nodes["c"])
    assert operator.resume(operator.roll(payload=b"v2", **KEEP), skip=["c"]).outcome == "ok"
    del operator.nodes["c"].run
    if is_rebuilt:
        operator.nodes["c"].crash()
        operator.add("c")
    operator.spread()
    pass_time(operator, 100)
    assert list(operator.lacking()) == lacking


def test_a_host_with_old_values_waits_until_it_has_compared_them():
    operator = deployed()
    late = operator.add("c")
    late.is_current, late.healthy_at = False, math.inf
    operator.spread()
    pass_time(operator, 60)
    assert operator.lacking() == {"c": ("waiting", "is waiting because it has not compared its values")}


def test_a_rollout_is_not_refused_by_a_host_that_catches_up_and_has_the_last_word():
    operator = Operator("ab")
    operator.roll(payload=b"v2", **{**KEEP, "drain": 100})
    late = operator.add("c")
    operator.spread()
    operator.wait(lambda: late.is_drained)
    assert operator.roll(payload=b"v3", drain=1).outcome == "ok"
    pass_time(operator, 300)
    assert (operator.installed(), late.is_drained) == (dict.fromkeys("abc", b"v3"), False)


def test_a_clone_stays_drained_when_a_rollout_takes_it_over():
    operator = Operator("ab")
    operator.roll(payload=b"v2", **{**KEEP, "drain": 100})
    (clone,) = add_clones(operator, "c")
    operator.wait(lambda: clone.is_drained)
    operator.begin(payload=b"v3", **KEEP)
    operator.wait(lambda: not clone.is_drained)
    assert clone.installed == b"v3"


def test_a_rollout_names_the_command_that_ends_the_hung_handler_of_a_host_that_catches_up():
    operator = deployed()
    late, ends = operator.add("c"), []
    late.run = lambda _task, on_end: ends.append(on_end)
    late.kill = lambda _task: late.call_later(0.1, lambda: ends[0](RunEnd("killed")))
    operator.spread()
    operator.wait(lambda: ends)
    del late.run
    progress = operator.begin(payload=b"v3", **KEEP)
    driver = operator.command
    operator.wait(lambda: progress.findings.warnings)
    (attempt,) = re.findall(r"-abort (\w+) -kill", progress.findings.warnings[0])
    plan = unpack_plan(operator.inquire(status_queries.find(attempt, ["c"])))
    operator.launch(plan, lambda other, _host: procedures.abort(other, kill=True))
    operator.wait(lambda: not driver.is_up)
    assert (progress.report().outcome, late.installed) == ("ok", b"v3")


def test_an_upgrade_does_not_undo_a_later_rollout_that_an_older_agent_has_run():
    operator = deployed()
    late = operator.add("c")
    plan = plan_for(operator.world, 9, payload=b"v3", nodes=["c"])
    plan = replace(plan, task=replace(plan.task, follows=operator.desired().serial))
    operator.finish(operator.launch(plan, procedures.begin))
    run = decode(late.files[plan.task.id], StoredRun)
    late.files[run.id] = encode(replace(run, follows=0, task=replace(run.task, follows=0)))
    late.crash()
    late.restart()
    assert operator.lacking()["c"][0] == "later"


@pytest.mark.long
def test_a_turn_does_not_take_longer_in_a_large_cluster():
    operator = deployed([chr(ord("a") + number) for number in range(200)], parallel="50%")
    late = [operator.add(f"late{number}") for number in range(4)]
    for node in late:
        node.run = lambda _task, on_end, node=node: node.call_later(1, lambda: on_end(RunEnd()))
    operator.spread()
    pass_time(operator, 20)
    assert [node for node, _ in operator.starts] == [node.name for node in late]


@pytest.mark.parametrize(("nodes", "is_ended"), [((), True), (("a|b",), False)])
def test_a_returning_host_ends_the_rollouts_that_predate_its_desired_release(nodes, is_ended):
    operator = Operator("abc")
    paused = operator.roll(payload=b"old", canary=1, pause=True, **KEEP)
    operator.nodes["c"].crash()
    pass_time(operator, 10)
    assert operator.roll(payload=b"new", replace=True, nodes=nodes, **KEEP).outcome == "ok"
    operator.nodes["c"].restart()
    operator.spread()
    pass_time(operator, 5)
    assert decode(operator.nodes["c"].files[paused.plan.task.id], StoredRun).is_ended == is_ended


@pytest.mark.parametrize(("minority", "started"), [("df", "f"), ("ef", "")])
def test_a_host_in_a_minority_catches_up_only_beside_a_host_that_serves_the_release(minority, started):
    operator = deployed("abcd")
    world, behind = operator.world, [operator.add(name) for name in sorted(set(minority) - {"d"})]
    world.apart = frozenset(minority)
    world.network.partition(world.apart, operator.nodes.keys() - world.apart)
    pass_time(operator, 30)
    operator.spread()
    pass_time(operator, 60)
    assert operator.started() == started
    assert not any(node.is_drained for node in behind)


def test_a_host_that_has_caught_up_does_so_again_after_the_resumed_rollout_fails_there():
    operator = Operator("ab")
    node, paused = operator.nodes["b"], operator.begin(payload=b"v1", service="web", keep=True, canary=1, pause=True)
    report = operator.finish(paused)
    node.receive_release(make_release(paused, None, 0.0))  # as if the command had died after the write
    pass_time(operator, 60)
    assert node.installed == b"v1"
    fail_handlers(node)
    assert operator.resume(report).nodes["b"].state == "failed"
    del node.run
    pass_time(operator, 120)
    assert [one.state for one in node.catch_up.standings()] == ["current"]
