"""Queries that serfmp sends: to both kinds, by filters, through relays, over a killed detector; and its command."""

from __future__ import annotations

import os
import signal
import time
from typing import Any

import pytest

from serfmp.client import Client
from tests.harness import Agent, Launcher, eventually
from tests.harness.commands import run_command

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0
WHO = "query:who=echo -n $SERF_SELF_NAME"
NAMES = ("one", "two", "three")


def trio(launch: Launcher) -> Agent:
    """Agents one and three (ours) and two (real), all of which answer."""
    one = launch.serfmp("one", handlers=[WHO], tags={"dc": "east-1"})
    two = launch.serf("two", join=[one], handlers=[WHO], tags={"dc": "east-2"})
    three = launch.serfmp("three", join=[one], handlers=[WHO], tags={"dc": "west-1"})
    for agent in (one, two, three):
        agent.wait_statuses(dict.fromkeys(NAMES, "alive"), DEADLINE_S)
    return one


def query_all(client: Client, expected: set[str], **options: Any) -> None:
    """Query, and check that each of the expected nodes acks and responds once, and no other node."""
    wanted = sorted(
        [("ack", name, b"") for name in expected] + [("response", name, name.encode()) for name in expected]
    )

    def is_answered() -> bool:
        """Query again if an answer is missing: the real agent loses one at times."""
        answers = sorted((a.kind, a.node, a.payload) for a in client.query("who", timeout_s=4.0, ack=True, **options))
        assert len(set(answers)) == len(answers)
        assert set(answers) <= set(wanted)
        return answers == wanted

    eventually(is_answered, DEADLINE_S, f"answers of {expected}")


def test_both_kinds_answer_and_filters_hold_with_both(launch: Launcher) -> None:
    one = trio(launch)
    with Client(str(one.options.rpc)) as client:
        query_all(client, {"one", "two"}, tags={"dc": "east"})
        query_all(client, {"three"}, nodes=["two", "three"], tags={"dc": "-1"})
        query_all(client, set(), tags={"other": "x"})
        # Further copies arrive through the other nodes.
        query_all(client, set(NAMES), tags={"dc": "^(east|west)-[12]$"}, relay_factor=2)


def test_a_query_survives_a_killed_detector_without_repeated_answers(launch: Launcher) -> None:
    one = launch.serfmp("one")
    two = launch.serf("two", join=[one], handlers=["query:who=sleep 4; echo -n two"])
    launch.serf("three", join=[one], handlers=[WHO])
    for agent in (one, two):
        agent.wait_statuses(dict.fromkeys(NAMES, "alive"), DEADLINE_S)
    with Client(str(one.options.rpc)) as client:
        query = client.query("who", timeout_s=15.0, ack=True, relay_factor=1)
        seen: list[tuple[str, str]] = []
        while len(seen) < 4:  # three acks, and the quick response
            answer = query.next_answer(DEADLINE_S)
            assert answer is not None
            seen.append((answer.kind, answer.node))
        [old] = one.pids_by_role()["detector"]
        os.kill(old, signal.SIGKILL)
        eventually(lambda: one.pids_by_role().get("detector", [old]) != [old], DEADLINE_S, "a new detector")
        seen += [(answer.kind, answer.node) for answer in query]
    acks = [("ack", name) for name in NAMES]
    assert sorted(seen) == sorted([*acks, ("response", "two"), ("response", "three")])


def test_the_command_ends_when_all_have_answered(launch: Launcher) -> None:
    one = trio(launch)
    began = time.monotonic()
    done = run_command(one, "query", "-timeout=50s", "who")
    assert time.monotonic() - began < 50.0
    assert done.returncode == 0
    first, *rest, responses = done.stdout.splitlines()
    assert (first, responses) == ("Query 'who' dispatched", "Total Responses: 3")
    assert {f"Response from '{name}': {name}" for name in NAMES} <= set(rest)
