"""The state of one suspicion, and its timeout as Lifeguard defines it."""

from __future__ import annotations

import math
from collections.abc import Callable

import msgspec

from serfmp.detector.swim.timers import NO_TIMER, CoreTimer
from serfmp.model.core_config import Profile


class SuspicionWindow(msgspec.Struct, frozen=True):
    """The bounds of a suspicion timeout, in seconds.

    The timeout falls from `longest` to `shortest` as the `wanted` confirmations (Lifeguard's k) arrive.
    """

    wanted: int
    shortest: float
    longest: float

    @classmethod
    def for_cluster(cls, size: int, profile: Profile) -> SuspicionWindow:
        """Return the suspicion timeouts for `size` nodes.

        They scale with log10(size), truncated to three decimals as in Serf.
        """
        wanted = profile.suspicion_mult - 2
        if size - 2 < wanted:
            wanted = 0
        scale = max(1.0, math.log10(max(1, size)))
        shortest = profile.suspicion_mult * math.trunc(scale * 1000) * profile.probe_interval / 1000
        return cls(wanted, shortest, profile.suspicion_max_timeout_mult * shortest)

    def timeout(self, confirmations: int) -> float:
        """Return the seconds from the start of a suspicion until the suspect is declared dead."""
        if self.wanted < 1:
            return self.shortest
        if confirmations < 1:
            return self.longest
        share = math.log(confirmations + 1) / math.log(self.wanted + 1)
        raw = self.longest - share * (self.longest - self.shortest)
        return max(self.shortest, math.floor(raw * 1000) / 1000)


class Suspicion(msgspec.Struct, eq=False):
    """The state kept about a member that is suspected of having failed. `Suspicions` manages the timers."""

    window: SuspicionWindow
    accusers: set[str]
    started: float
    confirmations: int = 0
    latest: float = math.inf
    """Latest time at which the suspicion times out, even without confirmations."""
    timer: CoreTimer = NO_TIMER
    """The timer for the suspicion timeout. Once that expires, this field times the final pings to the suspect."""
    reminder: CoreTimer = NO_TIMER
    """The timer that periodically resends the suspect message to the suspect."""
    end_check: Callable[[], None] | None = None
    """Callback that cancels the running `FinalCheck` of the suspect; None if no check is running."""

    @property
    def deadline(self) -> float:
        """Time at which the suspect is declared dead unless it refutes. Confirmations move this time earlier."""
        return min(self.started + self.window.timeout(self.confirmations), self.latest)

    @property
    def refused(self) -> bool:
        """Whether the timeout was shortened because the suspect's host refused a connection."""
        return self.latest < math.inf

    def confirm(self, accuser: str) -> bool:
        """Record that `accuser` suspects the node, and return whether to rebroadcast the suspect message.

        Each distinct accuser after the first counts as a confirmation, until there are `window.wanted` confirmations.
        """
        if self.confirmations >= self.window.wanted or accuser in self.accusers:
            return False
        self.confirmations += bool(self.accusers)
        self.accusers.add(accuser)
        return True

    def set_timer(self, timer: CoreTimer) -> None:
        """Cancel the suspicion's pending timer, and store `timer` instead."""
        self.timer.cancel()
        self.timer = timer

    def cancel(self) -> None:
        """Stop the timers and any pings to the suspect."""
        self.timer.cancel()
        self.reminder.cancel()
        if self.end_check is not None:
            self.end_check()
