"""Keeps an in-memory history of recent cluster changes for the web UI."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from itertools import chain, count
from operator import attrgetter
from typing import Final

from msgspec import Struct, structs

from serfmp.model.definitions import RECORD_TAG
from serfmp.model.members import Member, MemberStatus
from serfmp.model.owned_tags import ORCHESTRATION_TAG, ORCHESTRATION_VALUE
from serfmp.model.services.changes import find_changes
from serfmp.model.services.instances import DRAIN_TAG, TAG_PREFIX, Instance, ServiceState, instances_of

CHANGES_LIMIT: Final = 400
"""Maximum number of member changes in the web UI's timeline, and of service changes.

Beyond it, the oldest is dropped. They count separately, because one drain changes all instances of a host.
"""

EVENTS_LIMIT: Final = 100
"""Maximum number of user events in the web UI's timeline.

Beyond it, the oldest is dropped. A separate limit keeps them from displacing failures.
"""

TAG_CHANGES_LIMIT: Final = 100
"""Maximum number of tag changes in the web UI's timeline.

Beyond it, the oldest is dropped. Some hosts publish their load in a tag.
"""

DETAIL_LENGTH: Final = 120
"""Characters of a payload or a tag change that an entry's one-line `detail` has."""

TICK_PERIOD: Final = 1.0
"""Seconds between the calls of `Timeline.tick`."""

GAP_TIME: Final = 5.0
"""Seconds without a tick after which the timeline has a gap."""

CATCH_UP_TIME: Final = 10.0
"""Seconds after a gap in which the agent may still be learning what happened during it."""

AGE_LIMIT: Final = 24 * 3600.0
"""Maximum age in seconds of an entry in the web UI's timeline. Beyond it, it is dropped."""

INTERNAL_TAGS: Final = {DRAIN_TAG: "1", ORCHESTRATION_TAG: ORCHESTRATION_VALUE, RECORD_TAG: None}
"""The tags that agents set and the web UI hides, beside those of services. Any other value is an operator's own tag.

None stands for any value. The browser gets this list in its snapshot.
"""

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
    text: str = ""
    since: float = 0.0
    elapsed: float = 0.0
    superseded: int = 0


class Timeline:
    """A history of recent cluster changes and events. `clock()` returns Unix time."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        limits = {"member": CHANGES_LIMIT, "service": CHANGES_LIMIT, "event": EVENTS_LIMIT, "tags": TAG_CHANGES_LIMIT}
        self._groups: dict[str, deque[TimelineEntry]] = {group: deque(maxlen=size) for group, size in limits.items()}
        self._numbers = count(1)
        self._ticked_at = self.began = clock()
        """When the history began. Nothing earlier is known, because a restart of this process loses it."""
        self._elapsed = 0.0
        """Seconds from the beginning to the last tick. It orders the entries even if the clock is set back."""
        self._gap = TimelineEntry(-math.inf, "gap")
        self.dropped_until: dict[str, float] = {}
        """For each group that has lost entries, the time of the last one. The group is complete after that."""
        self.on_add: list[Callable[[TimelineEntry], None]] = []
        self.on_drop: list[Callable[[TimelineEntry], None]] = []

    def entries(self) -> list[TimelineEntry]:
        """Return all entries, the oldest first."""
        return sorted(chain(*self._groups.values()), key=attrgetter("elapsed", "number"))

    def tick(self) -> None:
        """Note that this process is running. Add a gap if it was not, as on a paused or suspended host."""
        now = self._clock()
        last, self._ticked_at = self._ticked_at, now
        self._elapsed += max(0.0, now - last)
        if now - last > GAP_TIME:
            # A host that stalls again and again may not have caught up in between.
            since = self._gap.since if last - self._gap.at < CATCH_UP_TIME else last
            self._gap = TimelineEntry(now, "gap", number=next(self._numbers), since=since, elapsed=self._elapsed)
            self._append("member", self._gap)

    def add_event(self, name: str, payload: bytes = b"", age: float = 0.0, superseded: int = 0) -> None:
        """Note a user event that arrived `age` seconds ago, and for which coalescing discarded `superseded` others."""
        entry = self._make("event", payload.decode(errors="backslashreplace"), name=name)
        self._append(
            "event", structs.replace(entry, at=entry.at - age, elapsed=entry.elapsed - age, superseded=superseded)
        )

    def add_change(self, old: Member | None, new: Member) -> None:
        """Note the new status of a member and, if it is alive, its changed tags and instances."""
        has_new_status = old is None or old.status is not new.status
        is_alive = new.status is MemberStatus.ALIVE
        # A member that is first heard of as failed or left has done that at an unknown time.
        if has_new_status and new.status in _KINDS and (old is not None or is_alive):
            self._add("member", _KINDS[new.status], node=new.name)
        if not is_alive:
            return
        if old is not None and (tags := _describe_tag_changes(old, new)):
            self._add("tags", "tags", tags, node=new.name)
        before, after = map(_service_states, find_changes(None if has_new_status else old, new))
        # A join already suggests that the member's instances pass, so only the others get an entry, and those whose
        # last entry says otherwise.
        if has_new_status:
            # A member that has left has no instances, but its tags and its record still tell which it had.
            had = _service_states(instances_of(structs.replace(old, status=new.status))) if old else {}
            before = dict.fromkeys(had | after, ServiceState.PASSING.value)
            last = {(one.name, one.id): one.state for one in self._groups["service"] if one.node == new.name}
            before |= {key: state for key, state in last.items() if after.get(key) == ServiceState.PASSING}
        for (service, id), state in sorted((dict.fromkeys(before, "removed") | after).items() - before.items()):
            self._add("service", "service", node=new.name, name=service, state=str(state), id=id)

    def expire(self) -> None:
        """Drop the entries that are older than `AGE_LIMIT`."""
        for group, entries in self._groups.items():
            while entries and entries[0].at < self._clock() - AGE_LIMIT:
                self._drop_oldest(group)

    def _add(self, group: str, kind: str, text: str = "", /, **fields: str) -> None:
        self._append(group, self._make(kind, text, **fields))

    def _make(self, kind: str, text: str, /, **fields: str) -> TimelineEntry:
        self.tick()  # after a pause, input is read before timers run
        now, detail = self._ticked_at, _one_line(text)
        since = self._gap.since if now - self._gap.at < CATCH_UP_TIME else 0.0
        fields |= {"detail": detail, "text": "" if detail == text.strip() else text}
        number = next(self._numbers)
        return TimelineEntry(now, kind, number=number, since=since, elapsed=self._elapsed, superseded=0, **fields)

    def _append(self, group: str, entry: TimelineEntry) -> None:
        entries = self._groups[group]
        if len(entries) == entries.maxlen:
            self._drop_oldest(group)
        entries.append(entry)
        for callback in self.on_add:
            callback(entry)

    def _drop_oldest(self, group: str) -> None:
        entry = self._groups[group].popleft()
        self.dropped_until[group] = entry.at
        for callback in self.on_drop:
            callback(entry)


def _one_line(text: str) -> str:
    line = " ".join(text.split())
    return line if len(line) <= DETAIL_LENGTH else f"{line[: DETAIL_LENGTH - 1]}…"


def _describe_tag_changes(old: Member, new: Member) -> str:
    before, after = _shown_tags(old), _shown_tags(new)
    changed = sorted(key for key in {*before, *after} if before.get(key) != after.get(key))
    return ", ".join(f"{key}={after[key]}" if key in after else f"{key} removed" for key in changed)


def _shown_tags(member: Member) -> dict[str, str]:
    internal = {key for key, value in INTERNAL_TAGS.items() if value in {member.tags.get(key), None}}
    return {key: value for key, value in member.tags.items() if not (key in internal or key.startswith(TAG_PREFIX))}


def _service_states(instances: list[Instance]) -> dict[tuple[str, str], str]:
    return {(one.service, one.id): one.state for one in instances}
