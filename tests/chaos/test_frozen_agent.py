"""All processes of an agent are stopped and continued. It must not blame others for the acks that it has missed."""

import random
import time

import pytest

from tests.harness import holds_throughout
from tests.harness.cluster import find_blame, find_unhealthy, start_mixed, wait_status
from tests.harness.gossip_capture import LATE_S, Watch

pytestmark = [pytest.mark.integration, pytest.mark.interop]

AFTERMATH_S = 5.0
"""Seconds for a probe of each member, and for its consequences."""


def check_blames_no_member(victim, watch, seconds):
    def is_peaceful():
        return not find_blame(victim) and all(found.sender != victim.node for found in watch.accusations)

    holds_throughout(is_peaceful, seconds, "the frozen agent blames no member", interval_s=0.1)


@pytest.mark.quiet
@pytest.mark.timeout(300)
@pytest.mark.parametrize("pauses", [3, pytest.param(20, marks=pytest.mark.release)])
def test_an_agent_that_was_frozen_for_longer_than_a_probe_accuses_no_member(launch, pauses):
    agents, chance = start_mixed(launch), random.Random(1)
    victim = agents[0]
    with Watch(agents) as watch:
        for _ in range(pauses):
            check_blames_no_member(victim, watch, chance.uniform(1, 2))
            victim.pause_tree()
            check_blames_no_member(victim, watch, LATE_S + 0.1)
            victim.resume_tree()
        check_blames_no_member(victim, watch, AFTERMATH_S)
    assert [found for found in watch.accusations if found.kind == "dead"] == []
    assert (find_unhealthy(agents), watch.missed) == ([], 0)


@pytest.mark.release
def test_an_agent_that_was_frozen_until_it_failed_returns_at_once_and_accuses_no_member(launch):
    agents = start_mixed(launch)
    victim, *others = agents
    with Watch(agents) as watch:
        victim.pause_tree()
        wait_status(others, victim.node, "failed")
        woken = time.monotonic()
        victim.resume_tree()
        assert max(wait_status(others, victim.node, "alive")) - woken < 1.0
        check_blames_no_member(victim, watch, AFTERMATH_S)
    assert {found.node for found in watch.accusations} == {victim.node}
    assert (find_unhealthy(agents), watch.missed) == ([], 0)
