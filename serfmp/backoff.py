"""Exponential backoff with an upper limit."""

from __future__ import annotations

from typing import Final

_DOUBLINGS_LIMIT: Final = 64
"""Cap on the exponent, to prevent float overflow. Any realistic delay reaches its maximum sooner."""


def doubled(pause: float, limit: float, *, times: int = 1) -> float:
    """Return the exponential backoff delay `pause * 2 ** times`, capped at `limit`."""
    return min(pause * 2.0 ** min(times, _DOUBLINGS_LIMIT), limit)
