"""The messages of the gossip layer below Serf (docs/internals/protocol/wire.md, memberlist message bodies).

`encode` returns a message with its type byte, and `decode_packet_message` expects one. Decoding checks types and
ranges, so the values of a message are always valid. Addresses, metadata and versions are kept exactly as received,
because peers compare them. An alive message that no agent could use, for example without a name, is rejected here, so
that it is never passed on.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final

import msgspec

from serfmp.errors import InternalError
from serfmp.wire.errors import WireError
from serfmp.wire.msgpack_raw import Decoded, RawMap, address, flag, integer, pack, raw, read_record, text, u16, u32

NAME_MAX: Final = 1024
"""Maximum length of a node name in bytes. An alive message with a longer one would not fit into a packet."""

META_MAX: Final = 512
"""Maximum length of a member's metadata in bytes."""

MESSAGE_MAX: Final = 4096
"""Maximum size of an encoded SWIM message in bytes. Legitimate messages need at most 2,200 bytes.

The limit bounds decoding time, which is 0.2 ms per 1,000 bytes of crafted input.
"""

VERSIONS_LENGTH: Final = 6
"""Number of version bytes: minimum, maximum and current version of the gossip protocol, then of the Serf protocol."""


class MessageType(IntEnum):
    """The leading byte that identifies a message or a wrapper, such as compression."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESS = 9
    ENCRYPT = 10
    NACK = 11
    CHECKSUM = 12
    ERROR = 13
    LABEL = 244


class Ping(msgspec.Struct, frozen=True):
    """A request for an ack. The ack goes to the source fields if they are set, else to the sender of the packet."""

    sequence: int
    node: str
    source_address: bytes = b""
    source_port: int = 0
    source_node: str = ""


class IndirectPing(msgspec.Struct, frozen=True):
    """A request to ping `target`. With `nack`, the recipient reports if the target does not answer in time."""

    sequence: int
    target: bytes
    port: int
    node: str
    nack: bool
    source_address: bytes = b""
    source_port: int = 0
    source_node: str = ""


class Ack(msgspec.Struct, frozen=True):
    """The answer to a ping. In a direct answer by UDP, the payload is a network coordinate."""

    sequence: int
    payload: bytes = b""


class Nack(msgspec.Struct, frozen=True):
    """The reply to an indirect ping request whose target did not answer."""

    sequence: int


class Suspect(msgspec.Struct, frozen=True):
    """Reports that `sender` suspects `node` of having failed at this incarnation."""

    incarnation: int
    node: str
    sender: str


class Dead(msgspec.Struct, frozen=True):
    """Reports that `sender` has declared `node` dead. A node announces its leave by declaring itself dead."""

    incarnation: int
    node: str
    sender: str


class Alive(msgspec.Struct, frozen=True):
    """The announcement of a node, with its address (4 or 16 bytes), metadata and six version bytes."""

    incarnation: int
    node: str
    address: bytes
    port: int
    meta: bytes
    versions: bytes
    restart_ms: int = 0
    """Milliseconds that members should wait before suspecting this restarting node. Serf ignores the field."""


class User(msgspec.Struct, frozen=True):
    """A gossip message that carries a Serf message. Its payload can be empty only if it arrived over TCP."""

    payload: bytes


class ErrorReply(msgspec.Struct, frozen=True):
    """The error that a node sends back when it cannot decrypt or decompress a TCP message."""

    text: str


class PushPullNode(msgspec.Struct, frozen=True):
    """One member entry in a push/pull message. `state`: 0 alive, 1 suspect, 2 dead, 3 left."""

    alive: Alive
    state: int


Message = Ping | IndirectPing | Ack | Nack | Suspect | Dead | Alive | User | ErrorReply


# --- encoding ---------------------------------------------------------------------------------------------------------


def encode(message: Message) -> bytes:
    """Encode a message with its type byte, with the same bytes as Serf 0.9.4."""
    if type(message) is User:
        if not message.payload:
            raise InternalError("an empty user message would crash old peers")
        return b"\x08" + message.payload
    kind, body = _BODIES[type(message)]
    return kind + pack(body(message))


def encode_push_pull_node(node: PushPullNode) -> bytes:
    """Encode a push/pull member entry, without a type byte."""
    alive = node.alive
    return pack(
        {
            b"Addr": alive.address,
            b"Incarnation": alive.incarnation,
            b"Meta": alive.meta,
            b"Name": alive.node,
            b"Port": alive.port,
            b"State": node.state,
            b"Vsn": alive.versions,
        }
    )


def _accusation(message: Suspect | Dead) -> RawMap:
    return {b"From": message.sender, b"Incarnation": message.incarnation, b"Node": message.node}


_BODIES: Final[dict[type, tuple[bytes, Callable[[Any], RawMap]]]] = {
    Ping: (
        b"\x00",
        lambda message: {
            b"Node": message.node,
            b"SeqNo": message.sequence,
            b"SourceAddr": message.source_address,
            b"SourceNode": message.source_node,
            b"SourcePort": message.source_port,
        },
    ),
    IndirectPing: (
        b"\x01",
        lambda message: {
            b"Nack": message.nack,
            b"Node": message.node,
            b"Port": message.port,
            b"SeqNo": message.sequence,
            b"SourceAddr": message.source_address,
            b"SourceNode": message.source_node,
            b"SourcePort": message.source_port,
            b"Target": message.target,
        },
    ),
    Ack: (b"\x02", lambda message: {b"Payload": message.payload or None, b"SeqNo": message.sequence}),
    Suspect: (b"\x03", _accusation),
    Alive: (
        b"\x04",
        lambda message: {
            b"Addr": message.address,
            b"Incarnation": message.incarnation,
            b"Meta": message.meta,
            b"Node": message.node,
            b"Port": message.port,
            **({b"RestartMs": message.restart_ms} if message.restart_ms else {}),
            b"Vsn": message.versions,
        },
    ),
    Dead: (b"\x05", _accusation),
    Nack: (b"\x0b", lambda message: {b"SeqNo": message.sequence}),
    ErrorReply: (b"\x0d", lambda message: {b"Error": message.text}),
}
"""The type byte and body builder of each message class. A body's field names must be in ascending order."""


# --- decoding ---------------------------------------------------------------------------------------------------------

Get = Callable[[bytes], Decoded]
"""Returns a field of a struct, or None if it is missing."""


def decode_packet_message(data: bytes) -> Message:
    """Decode one message received over UDP. Raise `WireError` if it is invalid."""
    if len(data) < 2:
        raise WireError("a message is empty")
    read = _READERS.get(data[0])
    if read is not None:
        if len(data) > MESSAGE_MAX:
            raise WireError(
                f"a message of type {data[0]} is too large ({len(data)} bytes; the maximum is {MESSAGE_MAX})"
            )
        return read(read_record(data[1:]).get)
    if data[0] == MessageType.USER:
        return User(data[1:])
    raise WireError(f"a packet contains an unexpected message of type {data[0]}")


def decode_push_pull_node(data: bytes | memoryview) -> PushPullNode:
    """Decode a member of a push/pull. Raise `WireError` if it is invalid; the other entries remain usable."""
    get = read_record(data).get
    return PushPullNode(_read_member(get, b"Name"), _state(get(b"State")))


_state: Final = integer(0, 3)


def _read_alive(get: Get) -> Alive:
    alive = _read_member(get, b"Node")
    if fault := version_fault(alive.versions):
        raise WireError(f"invalid alive message for {alive.node!r}: {fault}")
    restart_ms = get(b"RestartMs")
    # Serf accepts any value in a field that it does not know.
    if type(restart_ms) is int and 0 < restart_ms < 1 << 32:
        return msgspec.structs.replace(alive, restart_ms=restart_ms)
    return alive


def _read_member(get: Get, name_key: bytes) -> Alive:
    """Decode a member's fields. Raise `WireError` if its name, address, metadata or versions are invalid."""
    encoded = get(name_key)
    name, place, meta, versions = text(encoded), raw(get(b"Addr")), raw(get(b"Meta")), raw(get(b"Vsn"))
    if not name or "\n" in name or type(encoded) is not bytes or len(encoded) > NAME_MAX:
        fault = f"the name is empty, contains a newline, or has more than {NAME_MAX} bytes"
    elif len(place) not in {4, 16}:
        fault = f"the address has {len(place)} bytes instead of 4 or 16"
    elif len(meta) > META_MAX:
        fault = f"metadata of {len(meta)} bytes exceeds the limit of {META_MAX}"
    elif len(versions) < VERSIONS_LENGTH:
        fault = f"expected {VERSIONS_LENGTH} version bytes, not {len(versions)}"
    else:
        return Alive(u32(get(b"Incarnation")), name, place, u16(get(b"Port")), meta, versions[:VERSIONS_LENGTH])
    raise WireError(f"member {name[:32]!r}: {fault}")


def version_fault(versions: bytes) -> str:
    """Return why six version bytes are inconsistent, or "" if they are valid."""
    low, high, current, serf_low, serf_high, serf_current = versions
    if not 0 < low <= high:
        return f"protocol versions from {low} to {high} are not a valid range"
    if not low <= current <= high:
        return f"protocol version {current} is outside its own range from {low} to {high}"
    if not serf_low <= serf_current <= serf_high:
        return f"Serf protocol version {serf_current} is outside its own range from {serf_low} to {serf_high}"
    return ""


def _optional_address(value: Decoded) -> bytes:
    return address(value) if value else raw(value)


_READERS: Final[dict[int, Callable[[Get], Message]]] = {
    MessageType.PING: lambda get: Ping(
        u32(get(b"SeqNo")),
        text(get(b"Node")),
        _optional_address(get(b"SourceAddr")),
        u16(get(b"SourcePort")),
        text(get(b"SourceNode")),
    ),
    MessageType.INDIRECT_PING: lambda get: IndirectPing(
        u32(get(b"SeqNo")),
        _optional_address(get(b"Target")),
        u16(get(b"Port")),
        text(get(b"Node")),
        flag(get(b"Nack")),
        _optional_address(get(b"SourceAddr")),
        u16(get(b"SourcePort")),
        text(get(b"SourceNode")),
    ),
    MessageType.ACK: lambda get: Ack(u32(get(b"SeqNo")), raw(get(b"Payload"))),
    MessageType.SUSPECT: lambda get: Suspect(u32(get(b"Incarnation")), text(get(b"Node")), text(get(b"From"))),
    MessageType.ALIVE: _read_alive,
    MessageType.DEAD: lambda get: Dead(u32(get(b"Incarnation")), text(get(b"Node")), text(get(b"From"))),
    MessageType.NACK: lambda get: Nack(u32(get(b"SeqNo"))),
}
