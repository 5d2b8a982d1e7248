"""The immutable arguments of handlers, and what their return values mean."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import serfmp.client
from serfmp.client.members import Member as Member  # noqa: PLC0414  exported


class Interrupted(BaseException):
    """Raised in a handler at its timeout, or when the agent stops. `except Exception` does not catch it."""


class CheckFailedError(Exception):
    """A health check has returned False."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """What all arguments have."""

    kind: str
    """`user`, `query`, `value`, `check`, or a kind of member event such as `member-join`."""
    node: str
    """Name of the local node."""
    tags: Mapping[str, str]
    """Tags of the local node."""
    attempt: int
    """1 for the first run, 2 for the first retry."""
    _connect: Callable[[], serfmp.client.Client] = field(repr=False, compare=False)

    @property
    def client(self) -> serfmp.client.Client:
        """A client of the local agent. It connects at its first use in a run, and is closed when the run ends."""
        return self._connect()


@dataclass(frozen=True, slots=True, kw_only=True)
class _Message(Event):
    name: str
    payload: bytes
    """As it was sent, without the line end that scripts get."""
    ltime: int
    """Lamport time."""

    @property
    def text(self) -> str:
        """The payload as text. Raises `UnicodeDecodeError` if it is not UTF-8."""
        return self.payload.decode()


@dataclass(frozen=True, slots=True, kw_only=True)
class UserEvent(_Message):
    """A user event."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Query(_Message):
    """A query, or the local node's turn in a rollout."""

    source: str
    """Name of the node that asks."""
    deadline: float | None
    """Value of `time.monotonic()` after which the asker takes no response; None if nobody waits for one."""
    rollout: str
    """ID of the rollout; empty for a query."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberEvent(Event):
    """Members have joined, left, failed, changed their tags, or were removed."""

    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ValueChange(Event):
    """A retained value was written or deleted."""

    key: str
    value: bytes | None
    """None if the key was deleted."""
    version: int
    writer: str
    """Name of the node that made the change."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Check(Event):
    """A run of the health check of a service."""

    service: str
    address: str
    """The address that the agent advertises."""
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
