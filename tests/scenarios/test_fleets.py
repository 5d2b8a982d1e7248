"""Random histories of fleets keep the guarantees of -keep, and break them when one rule is taken out of the source."""

import re
from collections import Counter

import pytest

from serfmp.rollout.capacity import judge
from serfmp.rollout.driver import procedures
from serfmp.rollout.node.catch_up import CatchUp
from tests.scenarios.test_rollout_histories import compile_without_rule, remove_rule
from tests.simulator.fleets import FleetHistory
from tests.simulator.invariants import BrokenError
from tests.simulator.rollouts import main

# The function, its text, the replacement, and the invariants that must notice it.
RULES = {
    "a skipped host stays": (CatchUp._judge, "self._host.name in release.skipped", "False", "later"),
    "a clone needs no turn": (CatchUp._arrives, "< ARRIVAL_TIME", "< 0", "clone"),
    "the last instance waits": (judge, "return Wait(service)", "pass", "turn"),
    "a failure is repeated": (CatchUp._advance, "now + progress.pause", "math.inf", "converge|view"),
    "only a success is kept": (procedures._conclude, "is_good and _keep", "_keep", "kept"),
}


@pytest.mark.long
def test_random_histories_keep_the_guarantees_and_meet_each_fault():
    counts = Counter()
    for seed in range(200):
        counts += FleetHistory(seed).run()
        if seed >= 20 and counts["requests to arriving clones"]:  # only about one history in twenty has any
            break
    assert counts.keys() >= {"catches", "divides", "keeps", "kills", "restarts", "suspends", "takes in", "turns"}
    assert counts["rolls back"]
    assert 0 < counts["requests to arriving clones"] < counts["requests to the kept release"]


@pytest.mark.long
def test_a_host_that_a_rollback_passed_over_catches_up_with_the_rollback():
    def has_such_a_host(seed):
        story = []
        FleetHistory(seed, story.append).run()
        return re.search(r"(?s) for (\w{8})[^\n]*not rolled back: ([\w-]+)'.*catches up: \2 with \1", "\n".join(story))

    assert any(map(has_such_a_host, (265, *range(1000))))  # if the histories change, the search only takes longer


@pytest.mark.parametrize("rule", RULES)
def test_each_rule_is_in_the_source(rule):
    function, text, replacement, _ = RULES[rule]
    assert compile_without_rule(function, text, replacement).co_name == function.__name__


@pytest.mark.release
@pytest.mark.parametrize("rule", RULES)
def test_a_history_notices_a_missing_rule(rule, monkeypatch):
    function, text, replacement, invariants = RULES[rule]
    remove_rule(monkeypatch, function, text, replacement)
    with pytest.raises(BrokenError, match=f"^({invariants}): "):  # noqa: PT012
        for seed in range(300):
            FleetHistory(seed).run()


@pytest.mark.release
@pytest.mark.timeout(1800)
def test_a_thousand_histories_keep_the_guarantees():
    assert main(["-keep", "-seeds", "1000"]) == 0
