"""Handlers that use all processors do not disturb the failure detector."""

import pytest

from tests.harness import holds_throughout
from tests.harness.cluster import find_blame, find_unhealthy, start_mixed
from tests.harness.files import lines
from tests.harness.gossip_capture import LATE_S, Watch

pytestmark = [pytest.mark.integration, pytest.mark.interop]


@pytest.mark.quiet
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("burners", "seconds"), [(16, 8), pytest.param(50, 30, marks=pytest.mark.release)])
def test_busy_handlers_delay_no_ack_and_cause_no_suspicion(launch, tmp_path, burners, seconds):
    burner = f"user:burn=echo >> {tmp_path}/burning; exec timeout {seconds + 10} sh -c 'while :; do :; done'"
    agents = start_mixed(launch, handlers=[burner] * burners)
    victim, ours = agents[0], agents[:2]
    with Watch(agents, pinged=ours) as watch:
        victim.event("burn")
        holds_throughout(lambda: not find_blame(victim), seconds, "it blames no member", interval_s=0.5)
    assert len(lines(tmp_path / "burning")) == burners
    slowest = [max(watch.latencies(agent)) for agent in ours]
    assert max(slowest) < LATE_S, slowest
    assert [found for found in watch.accusations if victim.node in {found.sender, found.node}] == []
    assert (find_unhealthy(agents), watch.missed) == ([], 0)
    assert "starting generation" not in victim.log()
