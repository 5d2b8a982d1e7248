"""Result types for members, events and queries. This module avoids msgspec, which is slow to import."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from serfmp.client.members import Member, make_members
from serfmp.model import rpc_commands as rpc
from serfmp.model.rpc_types import read
from serfmp.wire.msgpack_raw import Decoded


@dataclass(frozen=True, slots=True)
class MemberEvent:
    """A membership change. `kind` is member-join, member-leave, member-failed, member-update or member-reap."""

    kind: str
    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class UserEvent:
    """A user event; `ltime` is its Lamport time."""

    name: str
    payload: bytes
    ltime: int
    coalesce: bool


@dataclass(frozen=True, slots=True)
class QueryEvent:
    """A query that the agent received. Respond with `Client.respond`."""

    id: int
    name: str
    payload: bytes
    ltime: int


Event = MemberEvent | UserEvent | QueryEvent


@dataclass(frozen=True, slots=True)
class QueryAnswer:
    """An answer to a query. `kind` is ack, response or failure; the payload of a failure is its reason."""

    kind: str
    node: str
    payload: bytes


def read_event(item: Decoded) -> Event:
    """Decode one record of an event stream."""
    event = read(rpc.MemberEvent, item)
    if event["Event"] == "user":
        user = read(rpc.UserEvent, item)
        return UserEvent(user["Name"], user["Payload"] or b"", user["LTime"], user["Coalesce"])
    if event["Event"] == "query":
        query = read(rpc.QueryEvent, item)
        return QueryEvent(query["ID"], query["Name"], query["Payload"] or b"", query["LTime"])
    return MemberEvent(event["Event"], make_members(event))


def _read_query_answer(item: Decoded) -> QueryAnswer:
    answer = read(rpc.QueryItem, item)
    return QueryAnswer(answer["Type"], answer["From"], answer["Payload"] or b"")


READERS: Final[dict[str, Callable[..., object]]] = {
    "members": make_members,
    "members-filtered": make_members,
    "stream": read_event,
    "query": _read_query_answer,
}
