"""Delays errors for clients that are not authenticated, which slows down floods and the guessing of tokens.

The correct token is always accepted immediately, because an honest client may have the same address as an attacker.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

SOURCE_INTERVAL_S: Final = 0.1
"""Seconds between authentication error responses to the same host or local user."""

TOTAL_INTERVAL_S: Final = 0.01
"""Minimum seconds between authentication error responses, across all clients."""

DELAY_LIMIT_S: Final = 5.0
"""Maximum seconds to delay an error response to an unauthenticated client.

The error must arrive before the authentication timeout closes the connection.
"""

SOURCE_LIMIT: Final = 1024
"""Maximum number of client hosts and local users throttled individually. All others are throttled together."""

_OTHERS: Final = ""


class Penalties:
    """Computes how long to delay authentication errors. `clock()` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last_of_all = 0.0
        self._last: dict[str, float] = {}
        """The scheduled time of the latest authentication error, by client host or local user."""

    def next_delay(self, source: str) -> float:
        """Return the seconds by which to delay the next authentication error for `source`."""
        now = self._clock()
        if source not in self._last and len(self._last) >= SOURCE_LIMIT:
            self._last = {known: last for known, last in self._last.items() if last > now}
            if len(self._last) >= SOURCE_LIMIT:
                source = _OTHERS
        latest = now + DELAY_LIMIT_S
        self._last_of_all = min(max(self._last_of_all, now) + TOTAL_INTERVAL_S, latest)
        own = self._last[source] = min(max(self._last.get(source, now), now) + SOURCE_INTERVAL_S, latest)
        return max(own, self._last_of_all) - now
