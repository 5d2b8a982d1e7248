"""The detector process informs the core when it was stopped, and when its gossip process died."""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING

import pytest

from serfmp.client import Client
from tests.harness import eventually, holds_throughout
from tests.harness.processes import stopped

if TYPE_CHECKING:
    from tests.harness import Launcher

pytestmark = pytest.mark.integration

STOPPED_S = 1.5
"""Longer than the lateness from which the core is informed."""
DEADLINE_S = 30.0


def test_time_in_which_the_detector_was_stopped_is_recorded(launch: Launcher) -> None:
    agent = launch.serfmp("one")

    def is_recorded() -> bool:
        """Stop the detector once more. On a busy machine, the agent may replace it instead."""
        agent.event("keeps-it-awake")
        with stopped(agent.pids_by_role()["detector"][0]):
            holds_throughout(agent.statuses, STOPPED_S, "clients get the members")
        with Client(str(agent.options.rpc)) as client:
            return any(entry.finding == "stalled" for entry in client.why("").entries)

    eventually(is_recorded, DEADLINE_S, "the core knows that it was stopped", ignoring=(KeyError,))


def test_state_is_exchanged_after_the_gossip_process_died(launch: Launcher) -> None:
    one = launch.serfmp("one")
    other = launch.serfmp("other", join=[one])
    for agent in (one, other):
        agent.wait_statuses({"one": "alive", "other": "alive"}, DEADLINE_S)
    position = len(one.log())
    [gossip] = one.pids_by_role()["gossip"]
    os.kill(gossip, signal.SIGKILL)
    eventually(
        lambda: "Initiating push/pull sync with: other" in one.log()[position:], DEADLINE_S, "it exchanges state"
    )
