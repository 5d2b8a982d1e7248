"""The part of the core that the detector's hub uses, for tests that take the place of the detector."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from serfmp.detector import plain
from serfmp.detector.hub import Hub
from serfmp.process import frames

if TYPE_CHECKING:
    from collections.abc import Iterator

    from serfmp.detector.core import Core
    from serfmp.model.events import Event, HandlersChanged
    from serfmp.model.members import Member
    from serfmp.model.requests import Request, RequestId
    from serfmp.process.child import Child


class CoreState:
    """Members, events and requests. It outlives the hub and its consumers, as the journal does."""

    def __init__(self, *members: Member) -> None:
        self.rows = {member.name: member for member in members}
        self.tables: dict[str, dict[str, Any]] = {}
        self.events: list[Event | HandlersChanged] = []
        self.acknowledged: dict[str, int] = {}
        self.requests: list[tuple[RequestId, frames.QuestionFrame]] = []

    def subscribe(self, consumer: str, after: int) -> int:
        """Return the last event that the consumer has acknowledged."""
        self.acknowledged[consumer] = max(self.acknowledged.get(consumer, 0), after)
        return self.acknowledged[consumer]

    def acknowledge(self, consumer: str, sequence: int) -> None:
        """Record an acknowledgement."""
        self.acknowledged[consumer] = max(self.acknowledged.get(consumer, 0), sequence)

    def outbox(self, after: int) -> Iterator[Event | HandlersChanged]:
        """Return the events with higher numbers."""
        return iter([event for event in self.events if event.sequence > after])

    def members(self) -> Iterator[Member]:
        """Return the member table."""
        return iter(list(self.rows.values()))

    def table(self, name: str) -> dict[str, Any]:
        """Return the rows of a named table."""
        return self.tables.get(name, {})

    def request(self, id: RequestId, request: Request, _now: float) -> None:
        """Record a request as the frame that contained it."""
        self.requests.append((id, frames.QuestionFrame(id[2], "core", plain.to_plain(request))))


def start_hub(side: Any, state: CoreState) -> Hub:
    """Start a hub with this state; `side` has the attributes of a `Child` that the hub uses."""
    side.page = SimpleNamespace(monitored_until=0.0)
    return Hub(cast("Child", side), cast("Core", state))
