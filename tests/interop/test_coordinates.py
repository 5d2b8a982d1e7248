"""Coordinates in a mixed cluster: both kinds of agents learn from each other."""

from __future__ import annotations

import os
import re
import signal
import time

import pytest

from serfmp.client import AgentError, Client
from serfmp.detector.serf.coordinates import RECORD_PERIOD
from tests.harness import Agent, Launcher, eventually
from tests.harness.commands import run_command

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0


def rtt(agent: Agent, *nodes: str) -> tuple[int, str]:
    done = run_command(agent, "rtt", *nodes)
    return done.returncode, done.stdout


def position(agent: Agent) -> tuple[float, ...]:
    """Return the vector of the agent's own coordinate. Its error shows no progress: jitter raises it to the maximum."""
    with Client(str(agent.options.rpc)) as client:
        coordinate = client.coordinate(agent.node)
    assert coordinate is not None
    return coordinate.vec


@pytest.mark.timeout(150)
def test_either_kind_estimates_round_trips_of_the_other(launch: Launcher) -> None:
    one = launch.serfmp("one")
    two = launch.serf("two", join=[one])
    launch.serfmp("three", join=[one])
    for asked in (one, two):
        for node in ("one", "two", "three"):
            eventually(lambda asked=asked, node=node: rtt(asked, node)[0] == 0, DEADLINE_S, f"{node} at {asked}")  # type: ignore[misc]
        code, text = rtt(asked, "two", "one")
        assert code == 0
        assert re.fullmatch(r"Estimated two <-> one rtt: \d+\.\d{3} ms\n", text)
        assert rtt(asked, "zzz") == (1, 'Could not find a coordinate for node "zzz"\n')
    code, text = rtt(one, "two")
    assert text.startswith("Estimated two <-> one rtt: ")
    assert "serf.coordinate.rejected" not in one.log()
    assert "Failed to decode coordinate" not in two.log()
    eventually(lambda: any(position(one)), DEADLINE_S, "the coordinate has left the origin")


def test_the_coordinate_survives_a_killed_detector(launch: Launcher) -> None:
    one = launch.serfmp("one")
    two = launch.serfmp("two", join=[one])
    eventually(lambda: any(position(one)), DEADLINE_S, "the coordinate has left the origin")
    # The first record may be of a sample that changed nothing.
    record_due = time.monotonic() + RECORD_PERIOD
    before = eventually(lambda: time.monotonic() > record_due and position(one), DEADLINE_S, "the next record is due")
    eventually(lambda: position(one) != before, DEADLINE_S, "another sample")
    two.close()  # otherwise, the new detector could learn a coordinate from it
    old = one.pids_by_role()["detector"]
    os.kill(old[0], signal.SIGKILL)
    eventually(lambda: one.pids_by_role().get("detector", old) != old, DEADLINE_S, "a new detector")
    assert any(position(one))
    assert "coordinate_resets" in one.client().stats()["serf"]


def test_coordinates_can_be_switched_off(launch: Launcher) -> None:
    file = launch.options("x").directory.with_suffix(".json")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text('{"disable_coordinates": true}')
    one = launch.serfmp("one", extra=[f"-config-file={file}"])
    assert "coordinate_resets" not in one.client().stats()["serf"]
    with Client(str(one.options.rpc)) as client, pytest.raises(AgentError, match="Coordinates are disabled"):
        client.coordinate("one")
    assert rtt(one, "one") == (1, "Error getting coordinates: Coordinates are disabled\n")
