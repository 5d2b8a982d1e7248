"""Detects RPC connections that flood the agent with events.

Only a flooding connection is subject to backpressure. Delaying the others would not reduce the load, and could make
them miss deadlines that the agent cannot see, such as that of a query which they are answering.
"""

from typing import Final

FREE_RATE: Final = 20.0
"""Events per second that a connection may send without being delayed."""

FREE_BURST: Final = 10
"""Number of back-to-back events that a connection may send without being delayed."""

MEMORY_S: Final = 5.0
"""A client's past event rate is forgotten after at most this many idle seconds."""


class EventRate:
    """Detects whether an RPC connection sends events too fast, using a leaky bucket.

    Time spent waiting for the agent's reply does not drain the bucket, so throttling cannot hide a flood.
    """

    def __init__(self) -> None:
        self._level = 0.0
        self.answered_at = 0.0
        """Monotonic time at which the connection's last event was answered. The caller sets it."""

    def count_event(self, now: float) -> bool:
        """Count an event, and return whether the connection is flooding."""
        remaining = max(0.0, self._level - FREE_RATE * (now - self.answered_at))
        self._level = min(remaining + 1, FREE_RATE * MEMORY_S)
        return self._level > FREE_BURST
