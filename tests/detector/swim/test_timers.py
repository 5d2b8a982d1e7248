"""Timers fire in order, once, and failure timers only behind a fence."""

from __future__ import annotations

import random
from functools import partial

from serfmp.detector.swim.context import Context
from serfmp.detector.swim.timers import SWEEP_SIZE, Timers
from serfmp.model.core_config import CoreConfig


def new_context() -> Context:
    return Context(CoreConfig("own", bytes((127, 0, 0, 1)), 7946), random.Random(1), now=0.0, generation=1)


def advance(context: Context, time: float) -> None:
    """Let time pass, and fire the timers that are due."""
    context.now = time
    context.timers.fire(time, time)


def test_timers_fire_in_the_order_of_their_deadlines() -> None:
    timers, fired = Timers(), list[str]()
    timers.at(2, lambda: fired.append("second"))
    timers.at(1, lambda: fired.append("first"), is_failure_timer=True)
    timers.at(3, lambda: fired.append("third"), is_failure_timer=True)
    timers.at(4, lambda: fired.append("late"))
    timers.fire(3.5, 3.5)
    assert fired == ["first", "second", "third"]
    assert timers.next_deadline() == 4


def test_a_timer_cancelled_by_another_callback_does_not_fire() -> None:
    timers, fired = Timers(), list[str]()
    victim = timers.at(2, lambda: fired.append("victim"))
    timers.at(1, victim.cancel)
    timers.fire(5, 5)
    assert fired == []
    assert timers.next_deadline() is None


def test_only_failure_timers_wait_for_the_fence() -> None:
    timers, fired = Timers(), list[str]()
    timers.at(1, lambda: fired.append("failure"), is_failure_timer=True)
    timers.at(2, lambda: fired.append("plain"))
    timers.fire(5, input_handled_until=0.5)
    assert fired == ["plain"]
    assert timers.is_failure_timer_due(5)
    assert timers.next_deadline() == 1
    timers.fire(5, input_handled_until=1)
    assert fired == ["plain", "failure"]
    assert not timers.is_failure_timer_due(5)


def test_only_failure_timers_are_postponed() -> None:
    timers, fired = Timers(), list[str]()
    timers.at(1, lambda: fired.append("failure"), is_failure_timer=True)
    timers.at(2, lambda: fired.append("plain"))
    timers.postpone_failure_timers(10)
    timers.fire(5, 5)
    assert fired == ["plain"]
    assert timers.next_deadline() == 11


def test_has_failure_timer_shows_whether_one_is_pending() -> None:
    timers = Timers()
    timers.at(1, lambda: None)
    assert not timers.has_failure_timer
    failure = timers.at(9, lambda: None, is_failure_timer=True)
    assert timers.has_failure_timer
    assert not timers.is_failure_timer_due(8)
    failure.cancel()
    assert not timers.has_failure_timer


def test_cancelled_timers_do_not_pile_up_behind_an_earlier_one() -> None:
    timers, fired = Timers(), list[int]()
    for number in range(10_000):
        timer = timers.at(1e6 - number if number else 1, partial(fired.append, number))
        if number % 1000:
            timer.cancel()
    assert len(timers._plain) <= SWEEP_SIZE
    timers.fire(1e6, 1e6)
    assert fired == [0, *range(9000, 0, -1000)]
