"""The budget refills at its rate, and saves neither a large burst nor a large debt."""

from serfmp.detector.swim.byte_budget import BURST_TIME, ByteBudget

RATE = 1000
BURST = RATE * BURST_TIME


def test_a_long_quiet_time_saves_only_one_burst():
    budget = ByteBudget(RATE, now=0)
    assert budget.has_left(3600, share=0.9)
    budget.spend(BURST)
    assert not budget.has_left(3600)
    assert budget.has_left(3600.001)


def test_a_debt_of_any_size_is_paid_within_the_time_of_a_burst():
    budget = ByteBudget(RATE, now=0)
    budget.spend(100 * BURST)
    assert not budget.has_left(0.9 * BURST_TIME)
    assert budget.has_left(1.1 * BURST_TIME)
