"""The invocations of handlers: what has caused them, and the order in which they run."""

from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from serfmp.events.results import Result
from serfmp.model import plain
from serfmp.model.events import Event, MemberEvent, QueryReceived
from serfmp.model.handler_specs import HandlerSpec
from serfmp.model.run_policy import Order
from serfmp.process.packing import pack, unpack

_OVERHEAD: Final = 160
"""Approximate size in bytes of an invocation without its event."""


class Job(msgspec.Struct, frozen=True):
    """A run that a part of the worker asks for. That part gets the result, and no query does.

    The successor of a killed worker neither starts nor reports a job.
    """

    event: Event
    on_end: Callable[[Result], None]
    """Called after the last attempt, or with an error if the job was dropped from a full queue."""
    variables: Mapping[str, str] = {}
    """Further environment variables."""
    output_limit: int = 0
    """Bytes of output to keep, if that is more than the handler does."""


class Cause(msgspec.Struct):
    """The event or the job of invocations. All handlers of an event share it."""

    label: str
    """Kind and name of the event, such as `member-join` or `user:deploy`."""
    packed: bytes = b""
    """The encoded event, which takes a tenth of the memory of its objects. Empty for a job."""
    deadline: float = 0.0
    """Time of the monotonic clock after which no run starts for the query; 0: no deadline."""
    query: tuple[int, int] | None = None
    """Lamport time and ID of the query that the output answers."""
    job: Job | None = None
    number: int = 0
    """Its key in the ledger."""
    users: int = 0
    """Number of its unfinished invocations."""

    @property
    def kind(self) -> str:
        """Kind of the event, such as `member-join` or `user`."""
        return self.label.partition(":")[0]


class Invocation(msgspec.Struct):
    """One event for one handler, until the last attempt has ended."""

    number: int
    """Unique for the life of the agent. Later invocations of the same worker have higher numbers."""
    spec: HandlerSpec
    """The handler as it was when the event came."""
    lane: str
    """Order key: see `serfmp.events.lanes`."""
    group: str
    causes: list[Cause]
    """One cause, or several member events of one kind with the queue policy `coalesce`."""
    size: int
    """Approximate size in bytes."""
    attempt: int = 0
    """Number of earlier attempts."""
    retry_at: float = 0.0
    """Time of the monotonic clock before which it must not run again."""
    variables: dict[bytes, bytes] | None = None
    """Variables of the handler's `env_file` for the next run; None until they have been read."""

    @property
    def cause(self) -> Cause:
        """The first cause."""
        return self.causes[0]

    @property
    def event(self) -> Event:
        """The event, decoded at each use. Coalesced events become one that has all their members."""
        if self.cause.job is not None:
            return self.cause.job.event
        events = [plain.from_plain(unpack(cause.packed)) for cause in self.causes]
        first: Event = events[0]
        if len(events) == 1:
            return first
        return MemberEvent(first.sequence, first.kind, tuple(member for event in events for member in event.members))

    @property
    def output_limit(self) -> int:
        """Bytes of output to keep."""
        return max(self.spec.run.output_limit, self.cause.job.output_limit if self.cause.job else 0)


def create_cause(source: Event | Job, *, responds: bool = False) -> Cause:
    """Return the cause of an event or a job. `responds`: whether the output is the response, if it is a query."""
    event = source.event if isinstance(source, Job) else source
    label = event.kind.label if isinstance(event, MemberEvent) else f"{event.kind.label}:{event.name}"
    if isinstance(source, Job):
        return Cause(label, job=source)
    cause = Cause(label, pack(event))
    if responds and isinstance(event, QueryReceived):
        cause.deadline, cause.query = event.deadline, (event.ltime, event.id)
    return cause


def create_invocation(number: int, spec: HandlerSpec, event: Event, cause: Cause) -> Invocation:
    """Return the invocation of a handler for an event. Queries have lanes and groups of their own."""
    is_query = isinstance(event, QueryReceived)
    group = f"{'query' if is_query else 'event'} {spec.identity}"
    match spec.queue.order:
        case Order.HANDLER:
            lane = group
        case Order.AGENT:
            lane = "query" if is_query else "agent"
        case Order.EVENT:
            lane = f"{group} {cause.label}"
        case Order.NODE:
            name = event.members[0].name if isinstance(event, MemberEvent) and len(event.members) == 1 else ""
            lane = f"{group} {name}"
        case _:
            lane = f"{group} {number}"
    return Invocation(number, spec, lane, group, [cause], _OVERHEAD + len(lane) + len(cause.packed))
