"""Random histories and calm runs with fixed seeds keep all invariants, and a seed repeats its run exactly."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.harness.tiers import long_after
from tests.simulator.calm import CalmRun
from tests.simulator.histories import NODES, History
from tests.simulator.invariants import BrokenError

SEEDS = 16
CALM_SEEDS = 8
REPEATED = 2


@pytest.mark.parametrize("seed", long_after(1, range(SEEDS)))
def test_a_random_history_keeps_all_invariants(seed: int) -> None:
    outcome = History(seed).run()
    assert NODES[0] <= outcome.nodes <= NODES[1]
    assert outcome.checks > 0


@pytest.mark.parametrize("seed", range(CALM_SEEDS))
@pytest.mark.long
def test_a_calm_run_declares_no_running_member_failed_and_crashes_in_time(seed: int) -> None:
    assert CalmRun(seed).run() > 0


def outcome_of_new_interpreter(seed: int, hash_seed: int) -> str:
    """Return the output of a new interpreter, which orders its sets differently."""
    command = [sys.executable, "-m", "tests.simulator", "-seed", str(seed), "-nodes", "8", "-quiet"]
    environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    return subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stdout


@pytest.mark.integration
@pytest.mark.long
@pytest.mark.parametrize("seed", range(REPEATED))
def test_the_same_seed_gives_the_same_trace_in_any_interpreter(seed: int) -> None:
    here = History(seed, 8).run()
    assert here == History(seed, 8).run()
    elsewhere = outcome_of_new_interpreter(seed, 1)
    assert elsewhere == outcome_of_new_interpreter(seed, 2)
    assert here.trace_hash in elsewhere
    assert here.trace_hash != History(seed + REPEATED, 8).run().trace_hash


@pytest.mark.long
def test_printing_the_story_does_not_change_the_run() -> None:
    lines: list[str] = []
    assert History(3, 6, lines.append).run() == History(3, 6).run()
    assert any("is killed" in line or "crashes" in line for line in lines)


def test_an_error_contains_the_command_that_repeats_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: History, _name: str) -> None:
        raise BrokenError("Rule: broken")

    monkeypatch.setattr(History, "_cause", fail)
    with pytest.raises(BrokenError, match=r"Rule: broken\n  repeat with: python -m tests.simulator -seed 5 -nodes 4"):
        History(5, 4).run()
