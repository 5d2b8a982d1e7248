"""The pause that doubles after each failure, up to a limit."""

from __future__ import annotations

from typing import Final

_DOUBLINGS_LIMIT: Final = 64
"""More doublings take even a nanosecond past every limit. Failures may go on for weeks, and a float would overflow."""


def doubled(pause: float, limit: float, *, times: int = 1) -> float:
    """Return the pause after it was doubled this many times, but at most `limit`."""
    return min(pause * 2.0 ** min(times, _DOUBLINGS_LIMIT), limit)
