"""Which user events hosts run when they return with a snapshot."""

import pytest

from tests.harness.tiers import long_after
from tests.simulator.returning_hosts import Return, Scenario

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 10))]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("scenario", long_after(3, Scenario))
def test_distant_hosts_run_missed_events_once_or_count_them(scenario, seed):
    counts = Return(seed, scenario, round_trip=0.15).run()
    assert counts.keys() <= {"missed", "skipped"}
    # With packet loss, a handover can still end in a drop.
    assert scenario is Scenario.KILLED or counts["skipped"] <= counts["missed"] // 2
    assert counts["missed"] or scenario in {Scenario.CLONES, Scenario.MOVED}
