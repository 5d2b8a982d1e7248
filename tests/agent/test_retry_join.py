"""`-retry-join`: joins in the background until another member answers, or the attempts are used up."""

from __future__ import annotations

import pytest

from tests.harness import Launcher, eventually

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0


def test_the_agent_joins_as_soon_as_a_member_answers(launch: Launcher) -> None:
    seed = launch.options("seed")
    one = launch.serfmp("one", extra=[f"-retry-join={seed.bind}", "-retry-interval=1s"])
    one.wait_log("[WARN] agent: Join failed: 1 error occurred:", DEADLINE_S)
    assert one.statuses() == {"one": "alive"}
    two = launch.serfmp("two", bind=seed.bind)
    for agent in (one, two):
        agent.wait_statuses({"one": "alive", "two": "alive"}, DEADLINE_S)
    one.wait_log("[INFO] agent: Join completed. Synced with 1 initial agents", DEADLINE_S)


def test_an_answer_of_the_agent_itself_does_not_end_the_attempts(launch: Launcher) -> None:
    """All hosts may have the same list, with `-retry-max` too: the first one waits for the others."""
    seed = launch.options("seed")
    own = launch.options("own").bind
    flags = [f"-retry-join={own}", f"-retry-join={seed.bind}", "-retry-interval=1s", "-retry-max=1"]
    one = launch.serfmp("one", bind=own, extra=flags, profile="lan")
    one.wait_log("[INFO] agent: No other member responded; retrying every 1s", DEADLINE_S)
    eventually(lambda: one.log().count(f"Failed to join {seed.bind}") > 3, DEADLINE_S, "more tries than -retry-max")
    launch.serfmp("two", bind=seed.bind)
    one.wait_statuses({"one": "alive", "two": "alive"}, DEADLINE_S)
    one.wait_log("[INFO] agent: Join completed. Synced with 2 initial agents", DEADLINE_S)
    assert one.log().count("No other member responded") == 1


def test_the_agent_exits_after_the_last_attempt(launch: Launcher) -> None:
    missing = launch.options("missing").bind
    one = launch.serfmp("one", extra=[f"-retry-join={missing}", "-retry-interval=1ms", "-retry-max=1"], wait=False)
    assert one.wait_exit(DEADLINE_S) == 1
    assert "==> Warning: 'RetryInterval' is too low. Setting to 1s" in one.log()
    assert one.log().count("Joining cluster...(replay: false)") == 2
    assert "[ERR] agent: maximum retry join attempts made, exiting" in one.log()
