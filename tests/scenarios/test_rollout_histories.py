"""Random histories of rollouts keep the guarantees, and break them when one rule is taken out of the source."""

import inspect
from collections import Counter

import pytest

from serfmp.rollout.driver import procedures, refusals, status_queries
from serfmp.rollout.driver.target_health import TargetHealth
from serfmp.rollout.driver.window import RolloutWindow
from serfmp.rollout.node import run_store
from serfmp.rollout.node.runs import OwnRuns
from tests.simulator.invariants import BrokenError
from tests.simulator.rollouts import RolloutHistory, main

SEEDS = 1000

# Only rules whose removal changes none of the stories of test_stories.py.
# The function, its text, the replacement, and the invariants that must notice it.
RULES = {
    "an ended ID does not start": (OwnRuns._may_start, " and not run.is_ended", "", "report|alone|stop"),
    "a run waits for the disk": (OwnRuns.start, "if is_new and not error:", "if is_new:", "once|report|window|alone"),
    "a restart does not run again": (OwnRuns.recover, "is_new=False", "is_new=True", "once"),
    "the gate waits for the restart": (
        OwnRuns._find_obstacle,
        "and run.agent ==",
        "and None ==",
        "report|window|budget",
    ),
    "the gate waits for the reboot": (
        OwnRuns._find_obstacle,
        "and run.boot ==",
        "and None ==",
        "report|window|budget",
    ),
    "an unknown ID that has ended is remembered": (
        run_store.StoredRun.ended,
        "or verdict)",
        "or verdict) if self.task else self",
        "free|report|stop",
    ),
    "others wait for the canaries": (RolloutWindow._has_room, " and not waits_for_canary", "", "window"),
    "a failed canary stops": (RolloutWindow._judge_failures, "if canaries:", "if False:", "window|soak"),
    "a silent node stops": (RolloutWindow._is_closed, "self._halt(problem)", "pass", "window|budget|soak"),
    "all claims come first": (procedures._claim, "return not refused", "return True", "alone|budget"),
    "a clone ignores the records": (run_store.adopt, "if run.node == node", "if True", "report|window|budget|once"),
    "an end elsewhere frees the name": (procedures._has_ended, "other.ended or ", "", "free"),
    "a broken neighbor is excused": (OwnRuns._gated, " and name not in excused", "", "report"),
    "finished nodes are looked at": (TargetHealth.update, "elif self._task.gate:", "elif False:", "healthy"),
    "canaries soak": (RolloutWindow._is_soaking, "now + self._task.soak", "now", "soak"),
    "without canaries each node soaks": (OwnRuns._gate, " + task.gate_soak", "", "soak"),
    "a silent host may be absent": (refusals.skip_absent, "progress.mark_absent(", "bool(", "live"),
    "a leave after a run is no failure": (TargetHealth._update_target, "self.view.has_left(target) or ", "", "live"),
    "an abort cancels the gate": (OwnRuns._gate, "and now >= kept_until", "and False", "stop"),
    "a kill ends the handler": (OwnRuns.cancel, "elif kill and", "elif False and", "stop"),
    "the list has the report's word": (
        status_queries._summarize,
        "is_ended = is_ended or",
        "is_ended = False and",
        "word",
    ),
}

# For rules that few histories depend on. If the histories change, the search only takes longer.
FIRST_SEEDS = {
    "all claims come first": 1680,
    "an abort cancels the gate": 239,
    "the gate waits for the restart": 109,
    "a kill ends the handler": 109,
    "a failed canary stops": 105,
    "a silent node stops": 91,
    "an ended ID does not start": 86,
    "finished nodes are looked at": 32,
    "a clone ignores the records": 24,
}


def compile_without_rule(function, text, replacement):
    source = inspect.getsource(function)
    assert source.count(text) == 1, f"{function.__qualname__} has changed; adapt its entry in RULES"
    namespace = {}
    block = "if True:\n" if source.startswith(" ") else ""
    exec(f"from __future__ import annotations\n{block}{source.replace(text, replacement)}", namespace)
    return namespace[function.__name__].__code__


def remove_rule(monkeypatch, function, text, replacement):
    monkeypatch.setattr(function, "__code__", compile_without_rule(function, text, replacement))


@pytest.mark.parametrize("rule", RULES)
def test_each_rule_is_in_the_source(rule):
    function, text, replacement, _ = RULES[rule]
    assert compile_without_rule(function, text, replacement).co_name == function.__name__


@pytest.mark.long
def test_random_histories_keep_the_guarantees_and_meet_each_fault_and_outcome():
    counts = sum((RolloutHistory(seed).run() for seed in range(100)), Counter())
    faults = {"aborts", "cuts", "fills", "interrupts", "kills", "restarts", "resumes", "sets", "wipes"}
    faults |= {"removes", "replaces"}
    outcomes = {f"outcome {name}" for name in ("ok", "failed", "unfinished", "refused", "interrupted")}
    statuses = {f"status {name}" for name in ("running", "paused", "stopped", "ok", "ended")}
    assert counts.keys() >= faults | outcomes | statuses


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
def test_a_history_notices_a_missing_rule(rule, monkeypatch):
    function, text, replacement, invariants = RULES[rule]
    remove_rule(monkeypatch, function, text, replacement)
    with pytest.raises(BrokenError, match=f"^({invariants}): "):  # noqa: PT012
        for seed in (FIRST_SEEDS.get(rule, 0), *range(SEEDS)):
            RolloutHistory(seed).run()


def test_a_seed_repeats_its_story(capsys):
    stories = []
    for _ in range(2):
        assert main(["-seed", "7"]) == 0
        stories.append(capsys.readouterr().out.splitlines()[:-1])
    assert stories[0] == stories[1]
    assert any(" starts " in line for line in stories[0])


@pytest.mark.release
def test_a_thousand_histories_keep_the_guarantees():
    assert main(["-seeds", str(SEEDS)]) == 0
