"""Keeps an in-memory history of recent cluster changes for the web UI."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import count
from operator import attrgetter
from typing import Annotated, Final

from msgspec import Struct

from serfmp.bound import Bound
from serfmp.model.members import Member, MemberStatus
from serfmp.model.services.changes import find_changes
from serfmp.model.services.instances import Instance, ServiceState, ordinary_tags

CHANGES_LIMIT: Final[Annotated[int, Bound("the oldest is dropped", memory="it * 512")]] = 400
"""Maximum number of member and service changes in the web UI's timeline."""

EVENTS_LIMIT: Final[Annotated[int, Bound("the oldest is dropped")]] = 100
"""Maximum number of user events in the web UI's timeline. A separate limit keeps them from displacing failures."""

TAG_CHANGES_LIMIT: Final[Annotated[int, Bound("the oldest is dropped")]] = 100
"""Maximum number of tag changes in the web UI's timeline. Some hosts publish their load in a tag."""

DETAIL_LENGTH: Final = 120
"""Characters of a payload or a tag change that an entry keeps."""

AGE_LIMIT: Final[Annotated[float, Bound("it is dropped")]] = 24 * 3600.0
"""Maximum age in seconds of an entry in the web UI's timeline."""

_KINDS: Final = {MemberStatus.ALIVE: "join", MemberStatus.LEFT: "leave", MemberStatus.FAILED: "failed"}


class TimelineEntry(Struct, frozen=True, gc=False):
    """A user event, or a change of a member or service. docs/reference/openapi.yaml describes the fields."""

    at: float
    kind: str
    node: str = ""
    name: str = ""
    state: str = ""
    id: str = ""
    detail: str = ""
    number: int = 0


class Timeline:
    """A history of recent cluster changes and events. `clock()` returns Unix time."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._changes: deque[TimelineEntry] = deque(maxlen=CHANGES_LIMIT)
        self._events: deque[TimelineEntry] = deque(maxlen=EVENTS_LIMIT)
        self._tag_changes: deque[TimelineEntry] = deque(maxlen=TAG_CHANGES_LIMIT)
        self._numbers = count(1)
        self.began = clock()
        """When the history began. Nothing earlier is known, because a restart of this process loses it."""
        self.on_add: list[Callable[[TimelineEntry], None]] = []
        self.on_drop: list[Callable[[TimelineEntry], None]] = []

    def entries(self) -> list[TimelineEntry]:
        """Return all entries, the oldest first."""
        return sorted([*self._changes, *self._events, *self._tag_changes], key=attrgetter("number"))

    def add_event(self, name: str, payload: bytes = b"") -> None:
        """Note a user event."""
        self._add(self._events, "event", name=name, detail=_one_line(payload.decode(errors="backslashreplace")))

    def add_change(self, old: Member | None, new: Member) -> None:
        """Note the new status of a member and, if it is alive, its changed tags and instances."""
        has_new_status = old is None or old.status is not new.status
        is_alive = new.status is MemberStatus.ALIVE
        # A member that is first heard of as failed or left has done that at an unknown time.
        if has_new_status and new.status in _KINDS and (old is not None or is_alive):
            self._add(self._changes, _KINDS[new.status], node=new.name)
        if not is_alive:
            return
        if old is not None and (tags := _describe_tag_changes(old, new)):
            self._add(self._tag_changes, "tags", node=new.name, detail=_one_line(tags))
        before, after = map(_service_states, find_changes(None if has_new_status else old, new))
        # A join already suggests that the member's instances pass, so only the others get an entry.
        if has_new_status:
            before = dict.fromkeys(after, ServiceState.PASSING.value)
        for (service, id), state in sorted((dict.fromkeys(before, "removed") | after).items() - before.items()):
            self._add(self._changes, "service", node=new.name, name=service, state=str(state), id=id)

    def expire(self) -> None:
        """Drop the entries that are older than `AGE_LIMIT`."""
        for entries in (self._changes, self._events, self._tag_changes):
            while entries and entries[0].at < self._clock() - AGE_LIMIT:
                self._drop_oldest(entries)

    def _add(self, entries: deque[TimelineEntry], kind: str, **fields: str) -> None:
        if len(entries) == entries.maxlen:
            self._drop_oldest(entries)
        entries.append(TimelineEntry(self._clock(), kind, number=next(self._numbers), **fields))
        for callback in self.on_add:
            callback(entries[-1])

    def _drop_oldest(self, entries: deque[TimelineEntry]) -> None:
        entry = entries.popleft()
        for callback in self.on_drop:
            callback(entry)


def _one_line(text: str) -> str:
    line = " ".join(text.split())
    return line if len(line) <= DETAIL_LENGTH else f"{line[: DETAIL_LENGTH - 1]}…"


def _describe_tag_changes(old: Member, new: Member) -> str:
    before, after = ordinary_tags(old.tags), ordinary_tags(new.tags)
    changed = sorted(key for key in {*before, *after} if before.get(key) != after.get(key))
    return ", ".join(f"{key}={after[key]}" if key in after else f"{key} removed" for key in changed)


def _service_states(instances: list[Instance]) -> dict[tuple[str, str], str]:
    return {(one.service, one.id): one.state for one in instances}
