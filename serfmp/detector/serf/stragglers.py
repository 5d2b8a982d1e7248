"""Describes which user events may still have been on their way when an agent stopped.

The event clock alone does not show them. Gossip can deliver event 5 before event 4, and two senders can choose the same
Lamport time. So the next agent also accepts the latest Lamport times, except for the events that it must not repeat.
"""

from __future__ import annotations

from typing import Annotated, Final

from serfmp.bound import Bound
from serfmp.detector.journal import Recovered, Stragglers

SPREAD_TIME: Final = 5.0
"""Seconds after which gossip has brought all events that are as old as a received one."""

HANDLED_LIMIT: Final[Annotated[int, Bound("older events that were still on their way are skipped")]] = 512
"""Maximum number of user events whose checksums a stopping agent saves."""


def find_stragglers(journal: Recovered, now: float) -> Stragglers | None:
    """Return what the next agent may accept below the event clock; None if no event has arrived lately."""
    events = sorted(journal.known_event.values(), key=lambda event: event.ltime)
    settled = [event for event in events if now - event.time > SPREAD_TIME] + events[:-HANDLED_LIMIT]
    # The node has skipped the events below its minimum on purpose, and has forgotten whether it had them.
    first = max([journal.event_minimum, *(event.ltime + 1 for event in settled)])
    handled = [event.digest for event in events if event.ltime >= first]
    return Stragglers(first, handled) if handled else None
