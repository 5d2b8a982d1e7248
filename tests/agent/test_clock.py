"""Steps of the wall clock change only the times that are shown."""

import ast
import math
import signal
from pathlib import Path

import pytest

from serfmp.io.gossip.udp_socket import arrival_time
from tests.harness import Launcher, UserRecord, eventually, holds_throughout
from tests.harness.faults import environment, step_clock
from tests.harness.files import lines

DEADLINE_S = 60.0
BOTH = {"one": "alive", "two": "alive"}

PACKAGE = Path(__file__).resolve().parents[2] / "serfmp"

TIMED_BY_THE_MONOTONIC_CLOCK = (
    "wire/*.py",
    "detector/**/*.py",
    "process/child.py",
    "process/heartbeat.py",
    "process/loop.py",
    "agent/*.py",
    "events/*.py",
    "*/detector/*.py",
    "services/worker/*.py",
    "rollout/worker/*.py",
)
"""Modules with timeouts."""


def reads_wall_clock(path: Path) -> bool:
    """Return whether a module calls `time.time` or `datetime`."""
    calls = {ast.unparse(node.func) for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Call)}
    return any(call in {"time.time", "time.time_ns"} or "datetime" in call for call in calls)


def test_modules_with_timeouts_do_not_read_the_wall_clock() -> None:
    paths = {path for pattern in TIMED_BY_THE_MONOTONIC_CLOCK for path in PACKAGE.glob(pattern)}
    assert len(paths) > 60
    # They show users when a run or a check ended.
    allowed = {"events/handlers/history.py", "services/worker/checks.py", "rollout/worker/part.py"}
    assert {str(path.relative_to(PACKAGE)) for path in paths if reads_wall_clock(path)} <= allowed


@pytest.mark.parametrize("stamp", [99.0, 109.0, -math.inf, math.inf, 100.0 - 3600, 105.0 + 3600])
def test_an_impossible_time_of_arrival_is_replaced_by_now(stamp: float) -> None:
    assert arrival_time(stamp, earliest=100.0, now=105.0) == (105.0, False)


def test_a_possible_time_of_arrival_is_used() -> None:
    for stamp in (100.0, 103.5, 105.0):
        assert arrival_time(stamp, earliest=100.0, now=105.0) == (stamp, True)


@pytest.mark.integration
def test_an_agent_keeps_probing_after_steps_of_the_wall_clock(launch: Launcher, tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    one = launch.serfmp(
        "one", profile="lan", env=environment(tmp_path), handlers=[f"user=echo $SERF_USER_EVENT >> {seen}"]
    )
    two = launch.serfmp("two", profile="lan", join=[one])
    for agent in (one, two):
        agent.wait_statuses(BOTH, DEADLINE_S)
    stream = two.stream("user")
    pids = one.pids_by_role()
    for name, step in (("back", -3600.0), ("forward", 3600.0)):
        step_clock(step, [pid for group in pids.values() for pid in group], tmp_path)
        two.event(f"to-{name}")
        eventually(lambda name=name: f"to-{name}" in lines(seen), DEADLINE_S, "the event is handled")  # type: ignore[misc]
        one.event(f"from-{name}")
        stream.wait_for(
            lambda record, name=name: isinstance(record, UserRecord) and record.name == f"from-{name}",  # type: ignore[misc]
            DEADLINE_S,
            "the event",
        )
        holds_throughout(lambda: one.statuses() == two.statuses() == BOTH, 1.0, "both are alive", interval_s=0.1)
    assert one.pids_by_role() == pids
    two.kill()
    one.wait_statuses({**BOTH, "two": "failed"}, DEADLINE_S)
    one.signal(signal.SIGINT)
    assert one.wait_exit(DEADLINE_S) == 0
