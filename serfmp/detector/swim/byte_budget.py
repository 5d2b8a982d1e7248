"""A token bucket that limits the bandwidth used by gossip retransmissions and bursts."""

from __future__ import annotations

from typing import Final

BURST_TIME: Final = 0.1
"""The token bucket's capacity, in seconds' worth of bandwidth."""


class ByteBudget:
    """A token bucket of `rate` bytes per second. It enforces nothing: the caller must check `has_left`."""

    def __init__(self, rate: float, now: float) -> None:
        self._rate = rate
        self._time = now
        self._left = rate * BURST_TIME

    def spend(self, size: int) -> None:
        """Deduct `size` bytes. The bucket can be overdrawn by up to its capacity."""
        self._left = max(self._left - size, -self._rate * BURST_TIME)

    def has_left(self, now: float, share: float = 0.0) -> bool:
        """Refill the bucket, and return whether more than the fraction `share` of its capacity is available."""
        self._left = min(self._left + (now - self._time) * self._rate, self._rate * BURST_TIME)
        self._time = now
        return self._left > share * self._rate * BURST_TIME
