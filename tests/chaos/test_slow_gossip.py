"""Events sent while the gossip process restarts slowly are not lost."""

import os
import signal

import pytest

from tests.harness import Launcher, eventually, holds_throughout
from tests.harness.load import EventLoad

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0
AWAY_S = 1.2
"""Shorter than it takes until a process counts as stuck."""
RATE = 60.0


def test_events_sent_without_a_gossip_process_reach_the_peers(launch: Launcher) -> None:
    """Real agents make up most of the cluster: they do not pass on what they learn from an exchange of state."""
    agent = launch.serfmp("s1", log_level="INFO")
    peer = launch.serfmp("s2", join=[agent])
    for name in ("r1", "r2"):
        launch.serf(name, join=[agent])
    for one in (agent, peer):
        eventually(lambda: len(one.statuses()) == 4, DEADLINE_S, "all are there")  # noqa: B023  called at once
    stream = peer.stream("user")
    (old,) = agent.pids_by_role()["gossip"]
    with EventLoad({agent: RATE}) as load:
        os.kill(old, signal.SIGKILL)
        (new,) = eventually(
            lambda: [pid for pid in agent.pids_by_role().get("gossip", ()) if pid != old],
            DEADLINE_S,
            "a new gossip process",
            interval_s=0.001,
        )
        os.kill(new, signal.SIGSTOP)
        holds_throughout(lambda: agent.pids_by_role()["gossip"] == (new,), AWAY_S, "it is away, and not replaced")
        os.kill(new, signal.SIGCONT)
        eventually(lambda: len(load.sent) > 2 * AWAY_S * RATE, DEADLINE_S, "events after it")
    eventually(lambda: not load.find_lost(dict(stream.user_events)), DEADLINE_S, "the peer has all events")
    assert not [sent for sent in load.sent if sent.error]
    assert agent.pids_by_role()["gossip"] == (new,), "the process was not replaced"
