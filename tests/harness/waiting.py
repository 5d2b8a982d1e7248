"""Waits for conditions. Tests use these functions instead of `sleep`.

A wait ends as soon as its condition holds, so a long deadline costs time only if the test fails. One fault often fails
many tests, so only the first of them get their whole deadlines (`PATIENCE`).
"""

import os
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

INTERVAL_S = 0.02
"""Seconds between two checks of a condition."""

SHORT_DEADLINE_S = 15.0
"""Maximum seconds of a wait once the run has failed anyway."""

TOLERATED_MISSES = 5 if os.environ.get("CI") == "true" else 0
"""Missed deadlines that need not fail the run, because CI repeats that many tests (`scripts/checks/step_plugin.py`)."""


class Patience:
    """How many tests of this process have failed by their deadline.

    Deadlines are long, so that a busy machine fails no test. Once the run has failed anyway, they need not be.
    """

    missed_deadlines = 0


PATIENCE = Patience()


class NeverHeld(AssertionError):  # noqa: N818  reads as what happened
    """A condition did not hold before its deadline."""


class StoppedHolding(AssertionError):  # noqa: N818
    """A condition that should have held all the time did not."""


def eventually(
    condition: Callable[[], T],
    deadline_s: float,
    what: str,
    *,
    ignoring: tuple[type[Exception], ...] = (),
    interval_s: float = INTERVAL_S,
    is_patient: bool = False,
) -> T:
    """Call `condition` until it returns a true value, at most for `deadline_s` seconds, and return that value.

    Exceptions of the types `ignoring` count as "not yet". Raise `NeverHeld` with `what` and the last value.
    A wait that `is_patient` keeps its deadline after another test has failed. Otherwise, on a busy machine, one
    failure would fail every later test that starts an agent.
    """
    if PATIENCE.missed_deadlines > TOLERATED_MISSES and deadline_s > SHORT_DEADLINE_S and not is_patient:
        what += f" (not {deadline_s:g} s, because an earlier test has missed its deadline; repair that one first)"
        deadline_s = SHORT_DEADLINE_S
    deadline = time.monotonic() + deadline_s
    while True:
        try:
            value = condition()
        except ignoring as error:
            last = repr(error)
        else:
            if value:
                return value
            last = repr(value)
        if time.monotonic() >= deadline:
            message = f"not within {deadline_s:g} s: {what}; last seen: {last}"
            raise NeverHeld(message)
        time.sleep(interval_s)


def holds_throughout(
    condition: Callable[[], object], duration_s: float, what: str, *, interval_s: float = INTERVAL_S
) -> None:
    """Check `condition` for `duration_s` seconds. Raise `StoppedHolding` at the first false value."""
    started = time.monotonic()
    while True:
        value = condition()
        after = time.monotonic() - started
        if not value:
            message = f"did not hold after {after:.2f} s of {duration_s:g} s: {what}; seen: {value!r}"
            raise StoppedHolding(message)
        if after >= duration_s:
            return
        time.sleep(interval_s)


def let_pass(seconds: float) -> None:
    """Let time pass. This is for the duration of a fault or a promise, never to wait for a condition."""
    time.sleep(max(0.0, seconds))
