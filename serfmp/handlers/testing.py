"""Creates events and calls handlers in unit tests, without an agent.

Every event factory accepts the local `node` and its `tags`, `attempt`, and a `client` or `async_client`, which can be a
mock. A handler that uses a client that you did not pass raises `serfmp.errors.UserError`.

>>> from serfmp.handlers import testing
>>> def role(query):
...     return query.tags["role"]
>>> testing.call(role, testing.query("role", tags={"role": "web"}))
b'web'
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, TypedDict, TypeVar, Unpack

from serfmp.config.handlers import parse_object
from serfmp.errors import UserError
from serfmp.handlers.arguments import (
    Check,
    Event,
    Instance,
    Member,
    MemberEvent,
    Query,
    ServiceChange,
    UserEvent,
    ValueChange,
    freeze_tags,
)
from serfmp.handlers.marks import find_mark
from serfmp.handlers.testing_process import EmulatedProcess
from serfmp.model.handler_specs import Pattern
from serfmp.text.faults import Fault, FaultsError, faults_of

__all__ = [
    "call",
    "call_async",
    "check",
    "end_host",
    "end_host_async",
    "member",
    "member_event",
    "query",
    "service_change",
    "user_event",
    "value",
]

_EventT = TypeVar("_EventT", bound=Event)

_STATUSES = {"join": "alive", "update": "alive", "leave": "left", "failed": "failed", "reap": "failed"}

_process = EmulatedProcess()


class _Context(TypedDict, total=False):
    node: str
    tags: Mapping[str, str]
    attempt: int
    client: object
    async_client: object


def call(handler: Callable[[_EventT], object], event: _EventT) -> bytes | None:
    """Call a sync or `async` handler once, with its hooks. Return its response, or None if that is empty.

    The handler's exceptions propagate, and its `timeout` and `retries` do not apply. Raise `UserError` if an agent
    would reject its options, or if its filters do not match the event. Unlike in an agent, a `rollout` handler also
    accepts a plain query.
    """
    return _process.call(handler, _admit(handler, event)) or None


async def call_async(handler: Callable[[_EventT], object], event: _EventT) -> bytes | None:
    """Call a handler like `call`, but on the running event loop of an `async` test."""
    return await _process.call_async(handler, _admit(handler, event)) or None


def end_host() -> None:
    """Run the `host_end` hooks, and cancel leftover background tasks. The next handler call reruns `host_start`."""
    _process.end()


async def end_host_async() -> None:
    """Run the `host_end` hooks on the event loop of an `async` test. The next handler call runs `host_start` again."""
    await _process.end_async()


def _admit(handler: Callable[[_EventT], object], event: _EventT) -> _EventT:
    """Apply the handler's filters to `event` as an agent would, and return the filtered event.

    Raise `UserError` if an agent would not run the handler.
    """
    if mark := find_mark(handler):
        place = f"{mark.file}:{mark.line}"
        try:
            spec = parse_object(mark.to_object("handler", "module:handler"))
        except UserError as error:
            raise FaultsError(Fault(place, str(fault)) for fault in faults_of(error)) from None
        if not any(_matches(pattern, event) for pattern in spec.patterns):
            raise UserError(f"{place}: the handler runs only for {', '.join(mark.filters)}, not for {event}")
        if spec.tags and isinstance(event, MemberEvent):
            event = replace(event, members=tuple(one for one in event.members if spec.has_tags(one.tags)))
            if not event.members:
                raise UserError(f"{place}: the handler runs only for members with the tags {dict(spec.tags)}")
    return event


def user_event(name: str, payload: bytes | str = b"", *, ltime: int = 1, **context: Unpack[_Context]) -> UserEvent:
    """Return a user event."""
    return UserEvent(name=name, payload=_encode(payload), ltime=ltime, **_common("user", context))


def query(
    name: str, payload: bytes | str = b"", *, source: str = "asker", rollout: str = "", **context: Unpack[_Context]
) -> Query:
    """Return a query from the node `source`, without a deadline. Pass an ID as `rollout` to simulate a rollout."""
    common = _common("query", context)
    return Query(name=name, payload=_encode(payload), ltime=1, source=source, deadline=None, rollout=rollout, **common)


def member(
    name: str, address: str = "127.0.0.1", *, tags: Mapping[str, str] | None = None, status: str = "alive"
) -> Member:
    """Return a member for `member_event`."""
    return Member(name, address, 7946, freeze_tags(tags or {}), status, 1, 5, 2, 2, 5, 5)


def member_event(kind: str, *members: Member | str, **context: Unpack[_Context]) -> MemberEvent:
    """Return a member event of a `kind` such as `member-failed`. Raise `UserError` for an unknown kind.

    Each member is a result of `member`, or just a name if it needs no tags.
    """
    statuses = {f"member-{word}": status for word, status in _STATUSES.items()}
    if kind not in statuses:
        raise UserError(f"'{kind}' is not one of {', '.join(statuses)}")
    found = tuple(member(one, status=statuses[kind]) if isinstance(one, str) else one for one in members)
    return MemberEvent(members=found, **_common(kind, context))


def value(key: str, content: bytes | str | None, *, version: int = 1, **context: Unpack[_Context]) -> ValueChange:
    """Return the event for a write to the key-value store, or for a deletion if `content` is None."""
    encoded = None if content is None else _encode(content)
    return ValueChange(key=key, value=encoded, version=version, writer="writer", **_common("value", context))


def service_change(
    service: str,
    *,
    before: Iterable[Instance] | None = None,
    after: Iterable[Instance] = (),
    doubt: str = "",
    **context: Unpack[_Context],
) -> ServiceChange:
    """Return the event for a change to a service's instances. Without `before`, its `is_first` is true."""
    lists: dict[str, Any] = {"before": tuple(before or ()), "after": tuple(after), "is_first": before is None}
    return ServiceChange(service=service, doubt=doubt, **lists, **_common("service-change", context))


def check(service: str, port: int, address: str = "127.0.0.1", **context: Unpack[_Context]) -> Check:
    """Build a `Check` to pass to a health check function under test."""
    return Check(service=service, address=address, port=port, **_common("check", context))


def _common(kind: str, context: _Context) -> dict[str, Any]:
    if unknown := context.keys() - _Context.__optional_keys__:
        raise TypeError(f"unexpected keyword arguments: {', '.join(sorted(unknown))}")

    def connect(*, is_async: bool = False) -> object:
        key, kind = ("async_client", "an AsyncClient") if is_async else ("client", "a Client")
        if key not in context:
            raise UserError(f"the handler uses event.{key}; create the event with {key}= set to {kind} or a mock")
        return dict(context)[key]

    node, tags = context.get("node", "test"), context.get("tags", {})
    return {"kind": kind, "node": node, "tags": tags, "attempt": context.get("attempt", 1), "_connect": connect}


def _matches(pattern: Pattern, event: Event) -> bool:
    if pattern.kind is None or pattern.kind.label != event.kind:
        return pattern.kind is None and not isinstance(event, ValueChange | ServiceChange | Check)
    if isinstance(event, ValueChange):
        return event.key.startswith(pattern.name)
    if isinstance(event, ServiceChange):
        return pattern.name in {"", event.service.lower()}
    return not isinstance(event, UserEvent | Query) or pattern.name in {"", event.name}


def _encode(payload: bytes | str) -> bytes:
    return payload.encode() if isinstance(payload, str) else payload
