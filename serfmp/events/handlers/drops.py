"""Counts the runs that a handler should have had and did not get, whatever the cause.

Unlike a failure, a *drop* is not ended by the next success, because that run was for another event. A handler's recent
drops are a note in its worker's ledger. So they survive a crash of the worker, and the supervisor can add those that a
restart of the agent caused (`serfmp.agent.handover`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from serfmp.model.events import EventKind, EventsMissed, Outage, UserEventReceived
from serfmp.process.packing import pack, unpack
from serfmp.text.plurals import counted

if TYPE_CHECKING:
    from serfmp.events.handlers.ledger import Ledger
    from serfmp.model.handler_specs import HandlerSpec

DROPPING_FOR: Final = 600.0
"""Seconds for which a handler stays in the `dropping` state after it loses an event."""

NAMES_KEPT: Final = 8
"""Maximum number of event names that are kept for a handler's lost or unfinished runs.

Beyond it, further ones are only counted.
"""

_NAME_LENGTH: Final = 120
_NOTE_PREFIX: Final = "drops "


class DropCause(StrEnum):
    """Why runs were dropped. The values are stored on the disk."""

    FULL_QUEUE = "full-queue"
    TOO_MANY = "too-many"
    REBOOT = "reboot"
    LONG_STOP = "long-stop"
    KILL = "kill"
    NOT_SAVED = "not-saved"
    NOT_READ = "not-read"
    OTHER_AGENT = "other-agent"
    EDIT = "edit"
    INTERRUPTED = "interrupted"
    MISSED = "missed"
    MISSED_UNNAMED = "missed-unnamed"


_TEXTS: Final = {
    DropCause.FULL_QUEUE: "its full queue has lost {}",
    DropCause.TOO_MANY: "a restart lost {}, because the queue was too large to keep",
    DropCause.REBOOT: "a reboot discarded {}",
    DropCause.LONG_STOP: "a stop of more than 15 minutes discarded {}",
    DropCause.KILL: "a kill, a power cut or a hung disk lost {}",
    DropCause.NOT_SAVED: "a restart lost {}, because the disk was full or could not be written",
    DropCause.NOT_READ: "a restart lost {}, because the handover file was damaged, unreadable or missing",
    DropCause.OTHER_AGENT: "a restart discarded {}, because another agent had used the snapshot",
    DropCause.EDIT: "a restart discarded {} of an edited handler that has no clear successor",
    DropCause.INTERRUPTED: "a stop interrupted {} with an unknown result",
    DropCause.MISSED: "it missed {} while the agent was down or cut off",
    DropCause.MISSED_UNNAMED: "the agent missed {} that no member could name, and that may have been for this handler",
}


class Loss(NamedTuple):
    """Runs of one handler that were dropped together. `events` has labels such as `user:deploy`, if they are known."""

    cause: DropCause
    number: int
    events: Iterable[str] = ()
    outage: Outage | None = None

    def describe(self) -> str:
        """Return the number, the cause and the first event names, for the log."""
        return Drops().add(self, 0.0).describe()


class Drops(msgspec.Struct, frozen=True):
    """A handler's recent drops. The count restarts after `DROPPING_FOR` seconds without one."""

    counts: dict[DropCause, int] = {}
    events: tuple[str, ...] = ()
    since: float = 0.0
    expires_at: float = -math.inf
    outage: Outage | None = None
    """From the first stop to the last start that caused one of them."""

    @property
    def number(self) -> int:
        """The number of dropped runs."""
        return sum(self.counts.values())

    def add(self, loss: Loss, now: float) -> Drops:
        """Return the drops after another loss."""
        earlier = self if now < self.expires_at else Drops(since=now)
        counts = earlier.counts | {loss.cause: earlier.counts.get(loss.cause, 0) + loss.number}
        events = limit_names([*earlier.events, *loss.events])
        times = [*(earlier.outage or ()), *(loss.outage or ())]
        return Drops(counts, events, earlier.since, now + DROPPING_FOR, (times[0], times[-1]) if times else None)

    def shift(self, seconds: float) -> Drops:
        """Return the same drops on a clock that is ahead by `seconds`."""
        return msgspec.structs.replace(self, since=self.since + seconds, expires_at=self.expires_at + seconds)

    def describe(self) -> str:
        """Return the number of drops for each cause, the first event names, and when the agent was down."""
        text = "; ".join(_TEXTS[cause].format(counted(number, "event")) for cause, number in self.counts.items())
        if self.events:
            text += f" ({', '.join(self.events)}{', and perhaps others' * (len(self.events) == NAMES_KEPT)})"
        if self.outage:
            # In UTC, because members in other time zones show this text too.
            stop, start = (time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(max(one, 0))) for one in self.outage)
            text += f"; the agent was down between {stop} and {start} UTC"
        return text

    def choose_event(self, spec: HandlerSpec) -> str:
        """Return a user event to repeat with `serfmp handlers run`; empty if the drops are of other kinds.

        If no name is known, it is one that the handler takes, or a placeholder.
        """
        known = [label for label in self.events if label.startswith("user:")]
        if not known and DropCause.MISSED_UNNAMED not in self.counts:
            return ""
        whole = [label for label in known if len(label) < _NAME_LENGTH]
        taken = [] if known else [str(one) for one in spec.patterns if one.kind is EventKind.USER and one.name]
        return [*whole, *taken, "user:NAME"][0]


class DropRecords:
    """The recent drops of a worker's handlers, by identity. Times are on the monotonic clock."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self.by_handler = {
            key.removeprefix(_NOTE_PREFIX): msgspec.convert(unpack(note), Drops)
            for key, note in ledger.notes.items()
            if key.startswith(_NOTE_PREFIX)
        }

    def get(self, identity: str) -> Drops:
        """Return a handler's drops, which may have expired."""
        return self.by_handler.get(identity) or Drops()

    def put(self, identity: str, drops: Drops) -> None:
        """Replace a handler's drops."""
        if drops.counts:
            self.by_handler[identity] = drops
        else:
            self.by_handler.pop(identity, None)
        self._ledger.set_note(_NOTE_PREFIX + identity, pack(drops) if drops.counts else b"")

    def add(self, identity: str, loss: Loss, now: float) -> None:
        """Add a loss to a handler's drops."""
        self.put(identity, self.get(identity).add(loss, now))

    def expire(self, now: float) -> None:
        """Forget the drops that are no longer recent."""
        for identity in [identity for identity, drops in self.by_handler.items() if drops.expires_at <= now]:
            self.put(identity, Drops())


def limit_names(labels: Iterable[str]) -> tuple[str, ...]:
    """Return the first distinct event labels, shortened for storage."""
    return tuple(label[:_NAME_LENGTH] for label in dict.fromkeys(labels))[:NAMES_KEPT]


def takes_user_events(spec: HandlerSpec) -> bool:
    """Return whether a handler runs for any user event."""
    return any(pattern.kind in {None, EventKind.USER} for pattern in spec.patterns)


def count_runs(spec: HandlerSpec, name: str) -> int:
    """Return how many times a handler runs for a user event with this name."""
    return spec.runs(UserEventReceived(0, 0, name, b"", coalesce=False))


def list_losses(spec: HandlerSpec, missed: EventsMissed) -> Iterator[Loss]:
    """Yield what a handler has lost with the events that its agent missed."""
    runs = {name: number * count_runs(spec, name) for name, number in missed.named}
    if number := sum(runs.values()):
        yield Loss(DropCause.MISSED, number, [f"user:{name}" for name in runs if runs[name]], missed.outage)
    if missed.unnamed and takes_user_events(spec):
        yield Loss(DropCause.MISSED_UNNAMED, missed.unnamed, (), missed.outage)
