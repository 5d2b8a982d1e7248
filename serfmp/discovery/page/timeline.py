"""Keeps an in-memory history of recent cluster changes for the web UI."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import Annotated, Final

from msgspec import Struct

from serfmp.bound import Bound
from serfmp.model.members import Member, MemberStatus
from serfmp.model.services.instances import instances_of

CHANGES_LIMIT: Final[Annotated[int, Bound("the oldest is dropped", memory="it * 512")]] = 400
"""Maximum number of member and service changes in the web UI's timeline."""

EVENTS_LIMIT: Final[Annotated[int, Bound("the oldest is dropped")]] = 100
"""Maximum number of user events in the web UI's timeline. A separate limit keeps them from displacing failures."""

AGE_LIMIT: Final[Annotated[float, Bound("it is dropped")]] = 24 * 3600.0
"""Maximum age in seconds of an entry in the web UI's timeline."""

_KINDS: Final = {MemberStatus.ALIVE: "join", MemberStatus.LEFT: "leave", MemberStatus.FAILED: "failed"}


class TimelineEntry(Struct, frozen=True, gc=False):
    """A member change, service change or user event. docs/reference/openapi.yaml describes the fields."""

    at: float
    kind: str
    node: str = ""
    name: str = ""
    state: str = ""
    id: str = ""


class Timeline:
    """A history of recent cluster changes and events. `clock()` returns Unix time."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._changes: deque[TimelineEntry] = deque(maxlen=CHANGES_LIMIT)
        self._events: deque[TimelineEntry] = deque(maxlen=EVENTS_LIMIT)
        self.on_change: list[Callable[[TimelineEntry | None], None]] = []
        """Called with each new entry, and with None when one has expired."""

    def entries(self) -> list[TimelineEntry]:
        """Return all entries, the oldest first."""
        return sorted([*self._changes, *self._events], key=attrgetter("at"))

    def add_event(self, name: str) -> None:
        """Note a user event."""
        self._add(self._events, TimelineEntry(self._clock(), "event", name=name))

    def add_change(self, old: Member | None, new: Member) -> None:
        """Note the new status of a member or, if it stays alive, the new states of its instances."""
        if old is None or old.status is not new.status:
            # A member that is first heard of as failed or left has done that at an unknown time.
            if new.status in _KINDS and (old is not None or new.status is MemberStatus.ALIVE):
                self._add(self._changes, TimelineEntry(self._clock(), _KINDS[new.status], new.name))
        elif new.status is MemberStatus.ALIVE:
            before, after = _service_states(old), _service_states(new)
            for (service, id), state in sorted((dict.fromkeys(before, "removed") | after).items() - before.items()):
                self._add(self._changes, TimelineEntry(self._clock(), "service", new.name, service, str(state), id))

    def expire(self) -> None:
        """Drop the entries that are older than `AGE_LIMIT`."""
        for entries in (self._changes, self._events):
            while entries and entries[0].at < self._clock() - AGE_LIMIT:
                entries.popleft()
                self._report(None)

    def _add(self, entries: deque[TimelineEntry], entry: TimelineEntry) -> None:
        entries.append(entry)
        self._report(entry)

    def _report(self, entry: TimelineEntry | None) -> None:
        for callback in self.on_change:
            callback(entry)


def _service_states(member: Member) -> dict[tuple[str, str], str]:
    return {(one.service, one.id): one.state for one in instances_of(member)}
