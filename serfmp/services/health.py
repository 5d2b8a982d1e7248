"""Derives a service's health from its check results, without doing I/O or reading a clock.

* A check starts as failing. Its first result sets its state directly.
* After that, its `fall` and `rise` settings say how many consecutive failures or successes change its state.
* A rollout can request *extra* runs between the scheduled ones. These can make a check pass, but never make it fail.
* A service passes while all its checks do.
* A *flapping* service, which goes down twice within `FLAP_WINDOW`, is *held down* for `FIRST_HOLD_DOWN` seconds. Each
  further failure in the window doubles that time, up to the `hold` setting. This limits gossip and proxy reloads.

Hold-down is meant for one bad instance among good ones. `serfmp.services.detector.hold_down` says when past failures
are forgotten.
"""

from collections import deque
from typing import Final

from serfmp.backoff import doubled
from serfmp.model.services.specs import CheckTiming

FLAP_WINDOW: Final = 600.0
"""Seconds for which a flap (a change from passing to failing) counts toward hold-down."""

FIRST_HOLD_DOWN: Final = 10.0

_FLAPS_KEPT: Final = 32
"""Maximum number of flaps (changes from passing to failing) remembered for each service.

Repeated flaps double the hold-down time, which reaches its limit, `hold`, long before this count.
"""


class CheckHealth:
    """The state of one check. Times are seconds of the monotonic clock."""

    def __init__(self, timing: CheckTiming) -> None:
        self.timing = timing
        self.is_passing = False
        self.successes = 0
        self.failures = 0
        self._errors = 0
        """Number of consecutive failures, including the extra runs that rollouts request."""
        self._success_starts: deque[float] = deque()
        """Start times of the latest consecutive successful runs, at most `rise` of them."""

    @property
    def has_result(self) -> bool:
        """Whether any run has ended."""
        return bool(self.successes or self.failures)

    @property
    def has_recovered(self) -> bool:
        """Whether the check has enough consecutive successes to pass."""
        return self.successes >= self.timing.rise

    @property
    def keeps_failing(self) -> bool:
        """Whether the check is failing, or would be if the extra runs requested by rollouts counted."""
        return self.has_result and (not self.is_passing or self._errors >= self.timing.fall)

    def count(self, began: float, *, is_success: bool, is_extra: bool = False) -> None:
        """Record a run's result. Call `ServiceHealth.update` afterwards, or a failing check will never recover."""
        if is_success:
            self._errors = 0
            self._success_starts.append(began)
            while len(self._success_starts) > self.timing.rise:
                self._success_starts.popleft()
        else:
            self._errors += 1
            self._success_starts.clear()
        if is_extra and self.is_passing:
            return
        if is_success:
            self.is_passing |= not self.has_result
            self.successes, self.failures = self.successes + 1, 0
        else:
            self.successes, self.failures = 0, self.failures + 1
            self.is_passing &= self.failures < self.timing.fall

    def wants_follow_up(self, *, was_refused: bool) -> bool:
        """Return whether to rerun the check soon, to confirm a recovery or a refused connection."""
        if self.is_passing:
            return was_refused and self.timing.falls_quickly
        return self.successes > 0 and not self.has_recovered and self.timing.rises_quickly

    def is_verified(self, since: float) -> bool:
        """Return whether the check passes, with `rise` consecutive successes that began at or after `since`."""
        return self.is_passing and sum(began >= since for began in self._success_starts) >= self.timing.rise


class ServiceHealth:
    """The health of one service. Call `update` when `checks` change or the hold-down time expires."""

    def __init__(self) -> None:
        self.checks: list[CheckHealth] = []
        self.is_passing: bool | None = None
        """Whether the service passes; None until known. A check added by a reload counts only once it has a result."""
        self._flaps: deque[float] = deque(maxlen=_FLAPS_KEPT)
        """The recent times at which the service went down, oldest first."""

    @property
    def down_since(self) -> float | None:
        """When the service went down. None if it is passing or its failure history was cleared."""
        return self._flaps[-1] if self._flaps and not self.is_passing else None

    def held_for(self, now: float) -> float:
        """Return the remaining seconds for which the service is held down."""
        if self.is_passing or len(self._flaps) <= 1:
            return 0.0
        longest = max((check.timing.hold for check in self.checks if not check.is_passing), default=0.0)
        # After the first flap a service is not held down, and after the second for `FIRST_HOLD_DOWN`.
        seconds = doubled(FIRST_HOLD_DOWN, longest, times=len(self._flaps) - 2)
        return max(0.0, self._flaps[-1] + seconds - now)

    def watches_others(self, now: float) -> bool:
        """Return whether to poll frequently to see if this service is down everywhere else too.

        A cluster-wide outage cancels the recovery delay imposed on flapping services. Polling also runs just after any
        failure, when other instances may be about to fail too.
        """
        return self.down_since is not None and (now < self.down_since + FIRST_HOLD_DOWN or self.held_for(now) > 0)

    def update(self, now: float) -> None:
        """Recompute the service's health from its checks."""
        if not self.held_for(now):
            for check in self.checks:
                if check.has_recovered:
                    check.is_passing = True
        if all(check.is_passing for check in self.checks):
            self.is_passing = True
        elif any(check.has_result and not check.is_passing for check in self.checks):
            if self.is_passing:
                while self._flaps and self._flaps[0] <= now - FLAP_WINDOW:
                    self._flaps.popleft()
                self._flaps.append(now)
            self.is_passing = False

    def forget_flaps(self) -> None:
        """End the hold-down, and forget the past failures that count toward it."""
        self._flaps.clear()
