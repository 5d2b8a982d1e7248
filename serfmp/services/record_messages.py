"""The messages that agents use to fetch each other's service instances (docs/internals/protocol/records.md)."""

from __future__ import annotations

from typing import Final

import msgspec

from serfmp.wire.msgpack_raw import Decoded, pack, raw, read_record, text

RECORDS_TYPE: Final = 65
"""The Serf message type for exchanging service records."""


class RecordWanted(msgspec.Struct, frozen=True):
    """Asks for a version of a node's service record. A member that lacks it does not answer."""

    sender: str
    node: str
    digest: str
    base: str
    """Hash of the record version that the sender already has; empty for none."""


class RecordSent(msgspec.Struct, frozen=True):
    """A reply with a node's service instances, in full or as a delta."""

    sender: str
    node: str
    digest: str
    base: str
    """Hash of the record version that this delta applies to; empty if the whole record is sent."""
    difference: bytes


def encode_records(message: RecordWanted | RecordSent) -> bytes:
    """Encode a message with its type byte."""
    body: dict[str, Decoded] = {"Kind": "wanted", "From": message.sender, "Node": message.node}
    body |= {"Hash": message.digest, "Base": message.base}
    if isinstance(message, RecordSent):
        body |= {"Kind": "sent", "Difference": message.difference}
    return bytes((RECORDS_TYPE,)) + pack(body)


def decode_records(data: bytes) -> RecordWanted | RecordSent | None:
    """Decode a service record message, or return None if its kind is unknown.

    `data` starts with the Serf type byte. Raise `WireError` if the message is malformed.
    """
    get = read_record(memoryview(data)[1:]).get
    fields = text(get(b"From")), text(get(b"Node")), text(get(b"Hash")), text(get(b"Base"))
    match text(get(b"Kind")):
        case "wanted":
            return RecordWanted(*fields)
        case "sent":
            return RecordSent(*fields, raw(get(b"Difference")))
    return None
