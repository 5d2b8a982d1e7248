"""Encodes and decodes Serf messages and internal query payloads (docs/internals/protocol/wire.md, Serf messages).

Agents pass on Serf messages byte for byte, so keep the received bytes instead of encoding a decoded message again. A
query with an invalid filter matches no node, but is still passed on. A query with an empty filter must not be passed
on, because it crashes peers: check `filters` before calling `decode_filter`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Any, Final

import msgspec

from serfmp.wire.errors import WireError
from serfmp.wire.messages import Get, MessageType
from serfmp.wire.msgpack_raw import (
    RawMap,
    address,
    flag,
    i64,
    items,
    ltime,
    mapping,
    pack,
    raw,
    read_record,
    read_value,
    record_length,
    text,
    u8,
    u16,
    u32,
)

INTERNAL: Final = "_serf_"
"""Prefix of the names of internal queries."""
PING: Final = INTERNAL + "ping"
"""The only internal query that clients may send. Nodes answer it with acks."""


class SerfType(IntEnum):
    """The first byte of a Serf message."""

    LEAVE = 0
    JOIN = 1
    PUSH_PULL = 2
    USER_EVENT = 3
    QUERY = 4
    QUERY_RESPONSE = 5
    CONFLICT_RESPONSE = 6
    KEY_REQUEST = 7
    KEY_RESPONSE = 8
    RELAY = 9


class LeaveIntent(msgspec.Struct, frozen=True):
    """Announces that a node is leaving the cluster. With `prune`, members also erase it from their member lists."""

    ltime: int
    node: str
    prune: bool = False


class JoinIntent(msgspec.Struct, frozen=True):
    """The announcement that a node joined."""

    ltime: int
    node: str


class UserEvent(msgspec.Struct, frozen=True):
    """An event for the handlers of every node. With `coalesce`, a later event of this name may replace it."""

    ltime: int
    name: str
    payload: bytes
    coalesce: bool


class QueryMessage(msgspec.Struct, frozen=True):
    """A question to the nodes that match its filters. They respond to `address` and `port` within `timeout_ns`."""

    ltime: int
    id: int
    address: bytes
    port: int
    source_node: str
    filters: tuple[bytes, ...]
    flags: int
    relay_factor: int
    timeout_ns: int
    name: str
    payload: bytes


class QueryResponse(msgspec.Struct, frozen=True):
    """An ack (bit 0 of `flags`) or a response to the query with this `ltime` and `id`."""

    ltime: int
    id: int
    sender: str
    flags: int
    payload: bytes


class Relay(msgspec.Struct, frozen=True):
    """A request to send `inner`, a complete query response, to `node` at this address."""

    address: bytes
    port: int
    node: str
    inner: bytes


class ConflictResponse(msgspec.Struct, frozen=True):
    """A vote in a name conflict, describing the member that the voter believes owns the name.

    `name` is empty if the voter knows no such member.
    """

    name: str = ""
    address: bytes = b""
    port: int = 0
    tags: Mapping[str, str] = msgspec.field(default_factory=dict)
    status: int = 0
    versions: tuple[int, ...] = (0, 0, 0, 0, 0, 0)
    """The (minimum, maximum, current) gossip protocol versions, followed by the three Serf protocol versions."""


class KeyRequest(msgspec.Struct, frozen=True):
    """The payload of a key query. The key is empty in a request for the list of keys."""

    key: bytes = b""


class KeyResponse(msgspec.Struct, frozen=True):
    """The response to a keyring query. Only `list-keys` responses set `keys` and `primary_key`, in base64."""

    result: bool
    message: str = ""
    keys: tuple[str, ...] = ()
    primary_key: str = ""
    is_unstored: bool = False
    """In a key listing, whether the node has no keyring file. Serf ignores this field."""


SerfMessage = (
    LeaveIntent
    | JoinIntent
    | UserEvent
    | QueryMessage
    | QueryResponse
    | Relay
    | ConflictResponse
    | KeyRequest
    | KeyResponse
)


def encode_serf(message: SerfMessage) -> bytes:
    """Encode a message with its type byte, with the same bytes as Serf 0.9.4."""
    kind, body = _BODIES[type(message)]
    data = kind + pack(body(message))
    return data + message.inner if type(message) is Relay else data


def _describe_member(message: ConflictResponse) -> RawMap | None:
    if not message.name:
        return None
    low, high, current, serf_low, serf_high, serf_current = message.versions
    return {
        b"Addr": message.address,
        b"DelegateCur": serf_current,
        b"DelegateMax": serf_high,
        b"DelegateMin": serf_low,
        b"Name": message.name,
        b"Port": message.port,
        b"ProtocolCur": current,
        b"ProtocolMax": high,
        b"ProtocolMin": low,
        b"Status": message.status,
        b"Tags": dict(message.tags.items()),
    }


_BODIES: Final[dict[type, tuple[bytes, Callable[[Any], RawMap | None]]]] = {
    LeaveIntent: (
        b"\x00",
        lambda message: {b"LTime": message.ltime, b"Node": message.node, b"Prune": message.prune},
    ),
    JoinIntent: (b"\x01", lambda message: {b"LTime": message.ltime, b"Node": message.node}),
    UserEvent: (
        b"\x03",
        lambda message: {
            b"CC": message.coalesce,
            b"LTime": message.ltime,
            b"Name": message.name,
            b"Payload": message.payload or None,
        },
    ),
    QueryMessage: (
        b"\x04",
        lambda message: {
            b"Addr": message.address,
            b"Filters": message.filters or None,
            b"Flags": message.flags,
            b"ID": message.id,
            b"LTime": message.ltime,
            b"Name": message.name,
            b"Payload": message.payload or None,
            b"Port": message.port,
            b"RelayFactor": message.relay_factor,
            b"SourceNode": message.source_node,
            b"Timeout": message.timeout_ns,
        },
    ),
    QueryResponse: (
        b"\x05",
        lambda message: {
            b"Flags": message.flags,
            b"From": message.sender,
            b"ID": message.id,
            b"LTime": message.ltime,
            b"Payload": message.payload or None,
        },
    ),
    ConflictResponse: (b"\x06", _describe_member),
    KeyRequest: (b"\x07", lambda message: {b"Key": message.key}),
    KeyResponse: (
        b"\x08",
        lambda message: {
            b"Keys": message.keys or None,
            b"Message": message.message,
            b"PrimaryKey": message.primary_key,
            b"Result": message.result,
            **({b"Unstored": True} if message.is_unstored else {}),
        },
    ),
    Relay: (
        b"\x09",
        lambda message: {
            b"DestAddr": {b"IP": message.address, b"Port": message.port, b"Zone": b""},
            b"DestName": message.node,
        },
    ),
}
"""The type byte and body builder of each message class. A body's field names must be in ascending order."""


def decode_serf(data: bytes) -> SerfMessage:
    """Decode any Serf message except push/pull state. Raise `WireError` if it is invalid."""
    if not data:
        raise WireError("a Serf message is empty")
    read = _READERS.get(data[0])
    if read is not None:
        return read(read_record(data[1:]).get)
    if data[0] == SerfType.RELAY:
        return _read_relay(data)
    raise WireError(f"a Serf message has unknown type {data[0]}")


def _read_relay(data: bytes) -> Relay:
    end = 1 + record_length(data[1:])
    header, inner = read_record(data[1:end]), data[end:]
    target = header.get(b"DestAddr")
    if type(target) is not dict:
        raise WireError("a relay has no destination")
    if not inner or inner[0] != SerfType.QUERY_RESPONSE:
        raise WireError("a relay contains no query response")
    return Relay(address(target.get(b"IP")), u16(target.get(b"Port")), text(header.get(b"DestName")), inner)


def _read_conflict_response(get: Get) -> ConflictResponse:
    name = text(get(b"Name"))
    if not name:
        return ConflictResponse()
    versions = (b"ProtocolMin", b"ProtocolMax", b"ProtocolCur", b"DelegateMin", b"DelegateMax", b"DelegateCur")
    return ConflictResponse(
        name=name,
        address=raw(get(b"Addr")),
        port=u16(get(b"Port")),
        tags={text(key): text(value) for key, value in mapping(get(b"Tags")).items()},
        status=i64(get(b"Status")),
        versions=tuple(u8(get(version)) for version in versions),
    )


_READERS: Final[dict[int, Callable[[Get], SerfMessage]]] = {
    SerfType.LEAVE: lambda get: LeaveIntent(ltime(get(b"LTime")), text(get(b"Node")), flag(get(b"Prune"))),
    SerfType.JOIN: lambda get: JoinIntent(ltime(get(b"LTime")), text(get(b"Node"))),
    SerfType.USER_EVENT: lambda get: UserEvent(
        ltime(get(b"LTime")), text(get(b"Name")), raw(get(b"Payload")), flag(get(b"CC"))
    ),
    SerfType.QUERY: lambda get: QueryMessage(
        ltime=ltime(get(b"LTime")),
        id=u32(get(b"ID")),
        address=address(get(b"Addr")),
        port=u16(get(b"Port")),
        source_node=text(get(b"SourceNode")),
        filters=tuple(map(raw, items(get(b"Filters")))),
        flags=u32(get(b"Flags")),
        relay_factor=u8(get(b"RelayFactor")),
        timeout_ns=i64(get(b"Timeout")),
        name=text(get(b"Name")),
        payload=raw(get(b"Payload")),
    ),
    SerfType.QUERY_RESPONSE: lambda get: QueryResponse(
        ltime(get(b"LTime")), u32(get(b"ID")), text(get(b"From")), u32(get(b"Flags")), raw(get(b"Payload"))
    ),
    SerfType.CONFLICT_RESPONSE: _read_conflict_response,
    SerfType.KEY_REQUEST: lambda get: KeyRequest(raw(get(b"Key"))),
    SerfType.KEY_RESPONSE: lambda get: KeyResponse(
        flag(get(b"Result")),
        text(get(b"Message")),
        tuple(map(text, items(get(b"Keys")))),
        text(get(b"PrimaryKey")),
        flag(get(b"Unstored")),
    ),
}


# --- filters of queries -----------------------------------------------------------------------------------------------


class NodeFilter(msgspec.Struct, frozen=True):
    """Match the nodes with these names."""

    names: tuple[str, ...]


class TagFilter(msgspec.Struct, frozen=True):
    """Match if `expression` is found anywhere in the value of `tag`. A missing tag is empty."""

    tag: str
    expression: str


Filter = NodeFilter | TagFilter


def encode_filter(filter_: Filter) -> bytes:
    """Encode a query's node or tag filter, with its type byte."""
    if isinstance(filter_, NodeFilter):
        return b"\x00" + pack(filter_.names)
    return b"\x01" + pack({b"Expr": filter_.expression, b"Tag": filter_.tag})


def decode_filter(data: bytes) -> Filter:
    """Decode a filter. Raise `WireError` if this fails; such a filter does not match."""
    if data[:1] == b"\x00":
        return NodeFilter(tuple(map(text, items(read_value(data[1:])))))
    if data[:1] == b"\x01":
        get = read_record(data[1:]).get
        return TagFilter(text(get(b"Tag")), text(get(b"Expr")))
    raise WireError(f"a filter is empty or has an unknown type: {data[:1].hex()}")


# --- order in packets -------------------------------------------------------------------------------------------------

_ORDERED: Final = {
    bytes((MessageType.USER, kind)) for kind in (SerfType.LEAVE, SerfType.JOIN, SerfType.USER_EVENT, SerfType.QUERY)
}


_INTEGER_SIZES: Final = {0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8, 0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8}
"""Bytes that follow each MessagePack integer type byte.

Integers are decoded by hand here, because msgpack raises a costly exception whenever more data follows a value.
"""


def in_lamport_order(messages: list[bytes]) -> list[bytes]:
    """Sort a packet's join, leave, event and query messages by type, then Lamport time.

    Serf sends them newest first. Other messages keep their positions.
    """
    places = [place for place, message in enumerate(messages) if message[:2] in _ORDERED]
    if len(places) < 2:
        return messages
    ordered = list(messages)
    for place, message in zip(places, sorted((messages[place] for place in places), key=_lamport_order), strict=True):
        ordered[place] = message
    return ordered


def _lamport_order(message: bytes) -> tuple[int, int]:
    """Return a message's type and Lamport time, found by a byte search for `LTime`. The time defaults to 0.

    Other fields are not decoded: in a long message, they could take 20 ms.
    """
    following = message.partition(b"\xa5LTime")[2]
    first = following[0] if following else 0
    if first in _INTEGER_SIZES:
        return message[1], int.from_bytes(following[1 : 1 + _INTEGER_SIZES[first]])
    return message[1], first if first < 0x80 else 0
