"""What the parts of a core share: tickers, pings and the limit of repeated log lines."""

from itertools import pairwise

from serfmp.detector.swim.context import Ticker
from tests.detector.swim.test_timers import advance, new_context


def test_a_late_ticker_drops_missed_ticks_and_keeps_its_phase() -> None:
    context, ticks = new_context(), list[float]()
    Ticker(context, 1.0, lambda: ticks.append(context.now))
    phase = context.timers.next_deadline()
    assert phase is not None
    assert 0 <= phase < 1
    for time in (phase, phase + 7.3, phase + 8.0):
        advance(context, time)
    assert ticks == [phase, phase + 7.3, phase + 8.0]


def test_jitter_keeps_the_distance_of_ticks_within_its_share() -> None:
    context, ticks = new_context(), list[float]()
    Ticker(context, 1.0, lambda: ticks.append(context.now), jitter=0.1)
    while len(ticks) < 200:
        advance(context, context.timers.next_deadline() or 0.0)
    gaps = [after - before for before, after in pairwise(ticks)]
    assert 0.9 <= min(gaps) < 0.99
    assert 1.01 < max(gaps) <= 1.1
    assert abs((ticks[-1] - ticks[0]) / 199 - 1) < 0.001


def test_a_resting_ticker_sets_no_timer_and_continues_with_its_phase() -> None:
    context, ticks = new_context(), list[float]()
    timers, ticker = context.timers, Ticker(context, 1.0, lambda: ticks.append(context.now))
    phase = timers.next_deadline()
    assert phase is not None
    ticker.rest()
    ticker.rest()
    assert timers.next_deadline() is None
    context.now = phase + 7.3
    ticker.wake()
    ticker.wake()
    assert timers.next_deadline() == phase + 8.0
    advance(context, phase + 8.0)
    assert (ticks, timers.next_deadline()) == ([phase + 8.0], phase + 9.0)
