"""Timers for the detector's protocol logic.

A timer fires once, at or after its deadline. Timers fire by deadline, then in the order in which they were set. A
callback may set and cancel timers. Timers set with `is_failure_timer` can mark a node suspect or dead. To avoid
overlooking an ack, they wait until all input received before their deadline is handled. They fire last among equal
deadlines, and are postponed after a process stall.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from typing import Final

SWEEP_SIZE: Final = 256
"""Smallest number of timers at which cancelled ones are removed. Their deadlines may be weeks away, as with a TTL."""


class CoreTimer:
    """A deadline with a callback. `Timers.at` creates it."""

    __slots__ = ("callback", "deadline")

    def __init__(self, deadline: float, callback: Callable[[], None] | None) -> None:
        self.deadline = deadline
        self.callback = callback

    def cancel(self) -> None:
        """Cancel the timer. This is safe even if the timer has already fired."""
        self.callback = None


NO_TIMER = CoreTimer(math.inf, None)
"""A timer that never fires, for use as a placeholder."""

_Heap = list[tuple[float, int, CoreTimer]]


class Timers:
    """A timer queue in which failure detection timers can be delayed independently of the others."""

    def __init__(self) -> None:
        self._plain: _Heap = []
        self._failure_timers: _Heap = []
        self._number = 0
        self._sweep_size = SWEEP_SIZE

    def at(self, deadline: float, callback: Callable[[], None], is_failure_timer: bool = False) -> CoreTimer:
        """Schedule `callback` to run at `deadline`.

        Set `is_failure_timer` if the callback may mark a node suspect or dead. Such a timer waits until all earlier
        input is handled.
        """
        timer = CoreTimer(deadline, callback)
        self._number += 1
        if len(self._plain) >= self._sweep_size:
            self._plain = [entry for entry in self._plain if entry[2].callback is not None]
            heapq.heapify(self._plain)
            self._sweep_size = max(SWEEP_SIZE, 2 * len(self._plain))
        heapq.heappush(self._failure_timers if is_failure_timer else self._plain, (deadline, self._number, timer))
        return timer

    def next_deadline(self) -> float | None:
        """Return the earliest deadline, or None without timers."""
        deadline = min(_first(self._plain), _first(self._failure_timers))
        return None if deadline == math.inf else deadline

    @property
    def has_failure_timer(self) -> bool:
        """Whether any failure detection timer, such as a probe timeout, is pending."""
        return _first(self._failure_timers) < math.inf

    def is_failure_timer_due(self, now: float) -> bool:
        """Return whether a failure detection timer is due."""
        return _first(self._failure_timers) <= now

    def fire(self, now: float, input_handled_until: float) -> None:
        """Run the timers that are due at `now`.

        `input_handled_until` is the time up to which all input has been handled. Failure detection timers with a
        later deadline wait, so that no ack is overlooked.
        """
        input_handled_until = min(input_handled_until, now)
        while True:
            plain, failure = _first(self._plain), _first(self._failure_timers)
            if failure <= input_handled_until and failure < plain:
                heap = self._failure_timers
            elif plain <= now:
                heap = self._plain
            else:
                return
            timer = heapq.heappop(heap)[2]
            callback, timer.callback = timer.callback, None
            if callback is not None:
                callback()

    def postpone_failure_timers(self, seconds: float) -> None:
        """Postpone all failure detection timers, such as probe timeouts, by `seconds`."""
        for _, _, timer in self._failure_timers:
            timer.deadline += seconds
        self._failure_timers = [(timer.deadline, number, timer) for _, number, timer in self._failure_timers]


def _first(heap: _Heap) -> float:
    """Return the earliest deadline of a timer that is not canceled, or infinity."""
    while heap:
        deadline, _, timer = heap[0]
        if timer.callback is not None:
            return deadline
        heapq.heappop(heap)
    return math.inf
