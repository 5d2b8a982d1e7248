"""The immutable events that handlers receive, and the conversion of handlers' return values.

Event fields are plain data, for `pickle`, `dataclasses.asdict` and pydantic. For `json`, use `Event.to_dict`, which
converts bytes to text. The connection to the agent is not a field, so it is never serialized.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import InitVar, asdict, dataclass, field, fields, replace
from functools import partial
from typing import Any, NoReturn, Self

import serfmp.client
from serfmp.client.members import Member as Member  # noqa: PLC0414  exported
from serfmp.errors import UserError


class Interrupted(KeyboardInterrupt):
    """Raised in a handler on timeout, cancellation or agent shutdown. `except Exception` does not catch it.

    Libraries clean up as they do after Ctrl-C. For example, psycopg cancels its running statement.
    """


class CheckFailedError(Exception):
    """A health check has returned False."""


class _Tags(dict[str, str]):
    """A read-only dict, created by `freeze_tags`. It subclasses `dict` because few libraries accept other mappings."""

    __slots__ = ()

    def __new__(cls, items: Iterable[tuple[str, str]] = ()) -> Any:
        # `asdict` copies a dict by calling its class. Its result is the caller's to change.
        return dict(items)

    def __reduce__(self) -> tuple[object, ...]:
        return freeze_tags, (dict(self),)

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise TypeError("event tags are read-only; copy them with dict(tags)")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse


def freeze_tags(tags: Mapping[str, str]) -> Mapping[str, str]:
    """Return the tags as a dict that cannot be changed."""
    frozen = dict.__new__(_Tags)
    dict.update(frozen, tags)
    return frozen


class _Connected:
    """Stores an event's client factory outside the dataclass fields, so it is never serialized."""

    __slots__ = ("_connect",)


@dataclass(frozen=True, slots=True, kw_only=True)
class Event(_Connected):
    """Base class of the immutable events that handlers receive.

    `kind` is the event type, such as `user`. `node` and `tags` describe the local node, not the sender. `attempt`
    starts at 1, and increases with each retry.
    """

    kind: str
    """`user`, `query`, `value`, `service-change`, `check`, or a kind of member event such as `member-join`."""
    node: str
    """Name of the local node."""
    tags: Mapping[str, str]
    """Tags of the local node."""
    attempt: int
    """1 for the first run, 2 for the first retry."""
    _connect: InitVar[Any] = None
    """A function that returns the `Client`, or the `AsyncClient` if called with `is_async=True`."""

    def __post_init__(self, connect: Callable[[], serfmp.client.Client] | None) -> None:
        object.__setattr__(self, "_connect", connect)
        object.__setattr__(self, "tags", freeze_tags(self.tags))

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the event without its connection to the agent."""
        return partial(type(self), **{field.name: getattr(self, field.name) for field in fields(self)}), ()

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, _memo: object) -> Self:
        return replace(self)  # nothing in it can change, and the copy keeps the client

    @property
    def client(self) -> serfmp.client.Client:
        """A client of the local agent. It connects at its first use in a run, and is closed when the run ends."""
        client: serfmp.client.Client = self._find_connect()()
        return client

    @property
    def async_client(self) -> serfmp.client.AsyncClient:
        """An `async` client for the local agent, shared by all handler calls. It connects on first use."""
        client: serfmp.client.AsyncClient = self._find_connect()(is_async=True)
        return client

    def _find_connect(self) -> Callable[..., Any]:
        connect: Callable[..., Any] | None = getattr(self, "_connect")  # noqa: B009  mypy knows no slot for it
        if connect is None:
            raise UserError("this event was deserialized, and has no client; create a serfmp.client.Client")
        return connect

    def to_dict(self) -> dict[str, Any]:
        """Return the fields for `json.dumps`. Bytes become text, as with `errors="surrogateescape"`."""
        return {
            name: item.decode(errors="surrogateescape") if isinstance(item, bytes) else item
            for name, item in asdict(self).items()
        }


# The default would hide the slot, from which `client` and `dataclasses.replace` read.
delattr(Event, "_connect")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Message(Event):
    name: str
    payload: bytes
    """The payload exactly as sent, without the trailing newline that scripts receive."""
    ltime: int
    """Lamport time."""

    @property
    def text(self) -> str:
        """The payload as text. Raises `UnicodeDecodeError` if it is not UTF-8."""
        return self.payload.decode()


@dataclass(frozen=True, slots=True, kw_only=True)
class UserEvent(_Message):
    """A user event, with its `name`, its `payload` as bytes, and its Lamport time `ltime`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Query(_Message):
    """A query, or the local node's turn in a rollout.

    Return bytes or a string from the handler to respond, or None for no response. Any other type fails the run.
    """

    source: str
    """Name of the node that sent the query."""
    deadline: float | None
    """The `time.monotonic()` value after which a response is too late; None if no response is awaited."""
    rollout: str
    """The rollout's ID if a rollout triggered the handler; otherwise empty."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberEvent(Event):
    """An event reporting that members joined, left, failed, changed their tags or were removed from the member list."""

    members: tuple[Member, ...]

    def __post_init__(self, connect: Callable[[], serfmp.client.Client] | None) -> None:
        Event.__post_init__(self, connect)  # `super()` fails in a dataclass with slots
        members = [
            member if isinstance(member.tags, _Tags) else replace(member, tags=freeze_tags(member.tags))
            for member in self.members
        ]
        object.__setattr__(self, "members", tuple(members))


@dataclass(frozen=True, slots=True, order=True)
class Instance:
    """An instance of a service."""

    node: str
    address: str
    port: int
    state: str = "passing"
    """`passing`, `warning`, `failing`, `draining` or `unreachable`."""
    id: str = ""
    """The instance ID, unique on its node. For an instance advertised only in a tag, it is the service name."""
    tags: tuple[str, ...] = ()
    """The instance's own tags, not its node's."""
    meta: Mapping[str, str] = field(default_factory=dict, hash=False)
    weights: tuple[int, int] = (1, 1)
    """The load balancing weights for the passing and the warning state."""

    @property
    def is_usable(self) -> bool:
        """Whether the instance should receive requests: its state is passing or warning."""
        return self.state in {"passing", "warning"}


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceChange(Event):
    """A change to a service's instances. `before` and `after` include unusable instances, and are sorted by node."""

    service: str
    before: tuple[Instance, ...]
    """The instances that were last delivered to this handler."""
    after: tuple[Instance, ...]
    is_first: bool = False
    """Whether this is the handler's first event for the service. If so, `before` is empty."""
    doubt: str = ""
    """Why the agent's view may be stale or incomplete; empty if it is current."""

    def __post_init__(self, connect: Callable[[], serfmp.client.Client] | None) -> None:
        Event.__post_init__(self, connect)
        for name in ("before", "after"):
            # A handler process gets the instances as tuples.
            instances = [one if isinstance(one, Instance) else _make_instance(*one) for one in getattr(self, name)]
            object.__setattr__(self, name, tuple(sorted(instances, key=_identify)))

    @property
    def usable(self) -> tuple[Instance, ...]:
        """The instances to which clients should send requests."""
        return _usable_except(self.after, ())

    @property
    def added(self) -> tuple[Instance, ...]:
        """The usable instances that were not usable before."""
        return _usable_except(self.after, self.before)

    @property
    def removed(self) -> tuple[Instance, ...]:
        """The instances that were usable, and are gone or unusable."""
        return _usable_except(self.before, self.after)


def _usable_except(instances: Iterable[Instance], others: Iterable[Instance]) -> tuple[Instance, ...]:
    """Return the usable `instances` minus the usable `others`, compared by node, address, port and ID."""
    excluded = {_identify(other) for other in others if other.is_usable}
    return tuple(one for one in instances if one.is_usable and _identify(one) not in excluded)


def _identify(instance: Instance) -> tuple[str, str, int, str]:
    return instance.node, instance.address, instance.port, instance.id


def _make_instance(node: str, address: str, port: int, state: str, id: str, details: str) -> Instance:
    """Build an `Instance` from one row of `serfmp.model.events.ServiceInstances`."""
    found = json.loads(details)
    weights = found["weights"]["passing"], found["weights"]["warning"]
    return Instance(node, address, port, state, id, tuple(found["tags"]), found["meta"], weights)


@dataclass(frozen=True, slots=True, kw_only=True)
class ValueChange(Event):
    """A write to the key-value store, or a deletion, in which case `value` is None."""

    key: str
    value: bytes | None
    """The key's new value; None if the key was deleted."""
    version: int
    writer: str
    """Name of the node that made the change."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Check(Event):
    """The argument of a Python health check. The check fails if the function returns False or raises an exception."""

    service: str
    address: str
    """The instance's own address if it has one, otherwise the agent's advertised address."""
    port: int


def to_output(event: Event, returned: object) -> bytes:
    """Return a handler's return value as bytes. Raise an exception if the value means that the run has failed."""
    if isinstance(returned, str):
        return returned.encode(errors="surrogateescape")
    if isinstance(returned, bytes | bytearray | memoryview):
        return bytes(returned)
    if returned is False and isinstance(event, Check):
        raise CheckFailedError("the check returned False")
    if returned is not None and isinstance(event, Query):
        kind = type(returned).__name__
        raise TypeError(f"a response must be bytes, str or None, not {kind}; encode it, for example with json.dumps")
    return b""
