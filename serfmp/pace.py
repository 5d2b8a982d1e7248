"""Paces work, so that it runs immediately while it is rare, and in batches while it is frequent."""

from __future__ import annotations

import math


class Pace:
    """A rate limiter that allows short bursts, but slows sustained activity to one action per `interval` seconds.

    It resembles a bucket of `burst` tokens that gains one every `min(interval, rare_interval)` seconds. Once the bucket
    is empty, the next action must wait `interval` seconds.
    """

    def __init__(self, interval: float, *, rare_interval: float, burst: int) -> None:
        self._interval = interval
        self._cost = min(interval, rare_interval)
        self._burst = burst
        self.earliest = -math.inf
        """Earliest time for the next action. A time further in the past allows a longer burst."""

    def spend(self, now: float) -> None:
        """Record that an action ran at `now`, and update `earliest`, the time at which the next may run."""
        earliest = max(self.earliest, now - (self._burst - 1) * self._cost) + self._cost
        self.earliest = earliest if earliest <= now else now + self._interval
