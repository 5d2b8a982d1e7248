"""No incident of one host loses an event or pages anybody, except a long stop, which counts exactly the old events."""

from contextlib import closing
from random import Random

import pytest

from tests.harness.tiers import long, release
from tests.simulator.ordinary_month import Incident, Month


@pytest.mark.parametrize("size", [2, 5])
@pytest.mark.parametrize("seed", [long(0), long(1), *map(release, range(2, 12))])
def test_a_month_loses_only_what_the_rule_drops(tmp_path, seed, size):
    incidents = [*Incident, *[Incident.REBOOT] * 3]
    Random(seed).shuffle(incidents)
    due = 0
    with closing(Month(seed, size, tmp_path)) as month:
        for incident in incidents:
            outcome = month.suffer(incident)
            assert outcome.lost == outcome.too_old, incident
            assert outcome.counted == len(outcome.too_old), incident
            assert outcome.repeated == [], incident
            assert outcome.unexpected == [], incident
            due += outcome.due
    assert due > 500
