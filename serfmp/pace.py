"""Rate limiters: `Pace` delays frequent work, so that it runs in batches, and `Budget` refuses it."""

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


class Budget:
    """Allows `per_second` actions in a second, which begins with the first request after the previous one has ended."""

    def __init__(self, per_second: int) -> None:
        self._per_second = per_second
        self._spent, self._since = 0, 0.0

    def take(self, now: float, actions: int = 1) -> bool:
        """Return whether that many more actions fit into this second. If so, count them."""
        if now - self._since >= 1.0:
            self._spent, self._since = 0, now
        if self._spent + actions > self._per_second:
            return False
        self._spent += actions
        return True
