"""Random histories of rollouts keep the guarantees, and break them when one rule is taken out of the source."""

import inspect
from collections import Counter

import pytest

from serfmp.rollout import procedures
from serfmp.rollout.node import RolloutNode
from serfmp.rollout.runs import OwnRuns
from serfmp.rollout.window import RolloutWindow
from serfmp.sim.invariants import BrokenError
from serfmp.sim.rollouts import RolloutHistory, main

SEEDS = 1000

# The function, its text, the replacement, and the invariants that must notice it.
RULES = {
    "a node starts once": (OwnRuns._may_start, "record.state is RunState.WAITING and ", "", "once"),
    "an ended ID does not start": (OwnRuns._may_start, " and not record.is_ended", "", "report|alone"),
    "a run waits for the disk": (OwnRuns.start, "if is_new and not error:", "if is_new:", "once|report|window|alone"),
    "a restart does not run again": (OwnRuns.recover, "self._begin_gate(task, None)", "self._run(task)", "once"),
    "the gate waits for the checks": (
        OwnRuns._find_obstacle,
        "if task.gate else",
        "if False else",
        "report|window|budget",
    ),
    "the gate waits for the reboot": (
        OwnRuns._find_obstacle,
        "if task.reboot and",
        "if False and",
        "report|window|budget",
    ),
    "only ok undrains": (
        OwnRuns._finish,
        "self._enter(",
        "self._host.drain(task, False, bool); self._enter(",
        "report",
    ),
    "a claim holds the name": (RolloutNode._claim, "self._require_free(plan.task.name)", "pass", "alone"),
    "an unknown ID that has ended is remembered": (
        RolloutNode._end,
        "is_ended=True)",
        "is_ended=True) if record.task else record",
        "free",
    ),
    "the first token wins": (
        RolloutNode._accepts,
        "            return False\n        match",
        "            return True\n        match",
        "once",
    ),
    "only the winner sends the query": (RolloutWindow._has_won, "mark.token == self._host.token and ", "", "once"),
    "the keeper waits for the timeout": (RolloutNode._watch, "self._host.now() + seconds", "0", "window|alone"),
    "the order is fixed": (
        RolloutWindow.__init__,
        "        self._slots:",
        "        self._queue.rotate(host.token % 5)\n        self._slots:",
        "window|budget",
    ),
    "the window is limited": (
        RolloutWindow._has_room,
        "< self._plan.parallel",
        "<= self._plan.parallel",
        "window|budget",
    ),
    "a resumed run keeps its slot": (RolloutWindow.advance, "self._stored(target) in ACTIVE", "False", "window|budget"),
    "others wait for the canaries": (RolloutWindow._has_room, " and not waits_for_canary", "", "window"),
    "a failed canary stops": (RolloutWindow._check_failures, "if failed and", "if False and", "window"),
    "the budget stops": (RolloutWindow._check_failures, "> self._plan.max_failures:", "> 99:", "budget"),
    "a silent node stops": (RolloutWindow._is_closed, "self._halt(f", "str(f", "window|budget"),
    "polls after a halt start nothing": (RolloutWindow._poll_request, "if self.is_halted", "if False", "budget"),
    "all claims come first": (procedures._claim, "return not refusals", "return True", "alone"),
    "a lost record is not claimed again": (procedures.resume, "if _has_started(progress):", "if False:", "once"),
}


def remove_rule(monkeypatch, function, text, replacement):
    source = inspect.getsource(function)
    assert source.count(text) == 1
    namespace = {}
    block = "if True:\n" if source.startswith(" ") else ""
    exec(f"from __future__ import annotations\n{block}{source.replace(text, replacement)}", namespace)
    monkeypatch.setattr(function, "__code__", namespace[function.__name__].__code__)


def test_random_histories_keep_the_guarantees_and_meet_each_fault_and_outcome():
    counts = sum((RolloutHistory(seed).run() for seed in range(100)), Counter())
    faults = {"aborts", "cuts", "fills", "interrupts", "kills", "restarts", "resumes", "sets", "wipes"}
    outcomes = {f"outcome {name}" for name in ("ok", "failed", "unfinished", "refused", "interrupted")}
    assert counts.keys() >= faults | outcomes


@pytest.mark.parametrize("rule", RULES)
def test_a_history_notices_a_missing_rule(rule, monkeypatch):
    function, text, replacement, invariants = RULES[rule]
    remove_rule(monkeypatch, function, text, replacement)
    with pytest.raises(BrokenError, match=f"^({invariants}): "):  # noqa: PT012
        for seed in range(SEEDS):
            RolloutHistory(seed).run()


def test_a_seed_repeats_its_story(capsys):
    stories = []
    for _ in range(2):
        assert main(["-seed", "7"]) == 0
        stories.append(capsys.readouterr().out.splitlines()[:-1])
    assert stories[0] == stories[1]
    assert any(" starts " in line for line in stories[0])


@pytest.mark.soak
def test_a_thousand_histories_keep_the_guarantees():
    assert main(["-seeds", str(SEEDS)]) == 0
