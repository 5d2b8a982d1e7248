"""Decides from the results of its check whether a service passes. No I/O and no clock.

* The service is down until the first result, which counts alone.
* After that it goes down with `fall` failures in a row, and comes up with `rise` successes in a row.
* From the second fall within `FLAP_WINDOW`, it is *held* down: for `FIRST_HOLD` seconds, and twice as long for each
  further fall in the window, up to `hold`. Each change costs every member gossip, and every balancer a reload.
"""

from collections import deque
from typing import Final

from serfmp.services.specs import CheckTiming

FLAP_WINDOW: Final = 600.0
"""Seconds for which a fall counts towards the hold time."""

FIRST_HOLD: Final = 10.0

_FALLS_KEPT: Final = 32
"""More falls in the window would give a hold time of centuries."""


class Health:
    """The state of one service. Times are seconds of the monotonic clock."""

    def __init__(self, timing: CheckTiming) -> None:
        self.timing = timing
        self.is_passing = False
        self.successes = 0
        self.failures = 0
        self._falls: deque[float] = deque(maxlen=_FALLS_KEPT)
        """Times of the falls in the window before the last one, and of that one."""
        self._success_starts: deque[float] = deque()
        """When the last `rise` of the successful runs in a row began."""

    @property
    def has_result(self) -> bool:
        """Whether any run has ended."""
        return bool(self.successes or self.failures)

    def held_for(self, now: float) -> float:
        """Return the seconds for which the service stays down whatever its results are."""
        if self.is_passing or len(self._falls) <= 1:
            return 0.0
        return max(0.0, self._falls[-1] + min(FIRST_HOLD * (1 << len(self._falls) - 2), self.timing.hold) - now)

    def record(self, began: float, now: float, *, is_success: bool) -> None:
        """Apply the result of a run."""
        if is_success:
            is_first = not self.has_result
            self.successes, self.failures = self.successes + 1, 0
            self._success_starts.append(began)
            while len(self._success_starts) > self.timing.rise:
                self._success_starts.popleft()
            if is_first or (self.successes >= self.timing.rise and not self.held_for(now)):
                self.is_passing = True
            return
        self.successes, self.failures = 0, self.failures + 1
        self._success_starts.clear()
        if self.is_passing and self.failures >= self.timing.fall:
            self.is_passing = False
            while self._falls and self._falls[0] <= now - FLAP_WINDOW:
                self._falls.popleft()
            self._falls.append(now)

    def forget_falls(self) -> None:
        """End the hold, because the service was restarted on purpose."""
        self._falls.clear()

    def is_verified(self, since: float) -> bool:
        """Return whether the service passes, and its last `rise` runs began at this time or later and succeeded."""
        return self.is_passing and sum(began >= since for began in self._success_starts) >= self.timing.rise
