"""Rare actions pass at once, and frequent ones keep an interval."""

from serfmp.pace import Pace


def passing(times):
    """Return the times at which an action may happen."""
    pace, passed = Pace(2, rare_interval=1, burst=4), []
    for now in times:
        if now >= pace.earliest:
            pace.spend(now)
            passed.append(now)
    return passed


def test_rare_actions_never_wait():
    assert passing(range(50)) == list(range(50))


def test_after_a_burst_actions_keep_the_interval():
    assert passing([0] * 9 + [step / 4 for step in range(1, 25)]) == [0, 0, 0, 0, 2, 4, 6]


def test_a_quiet_time_allows_another_burst():
    assert passing([0] * 9 + [10] * 9) == [0] * 4 + [10] * 4
