"""Encodes RPC responses and stream records.

Member lists are assembled from cached encodings, which are refreshed when a member changes. Member events do not use
this cache.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgpack

from serfmp.model import rpc_commands as rpc
from serfmp.model.events import MembersChanged, QueryReceived, UserEventReceived
from serfmp.model.members import Member
from serfmp.model.rpc_commands import member_map
from serfmp.process.packing import pack
from serfmp.wire.address import join_host_port

_array_packer: Final = msgpack.Packer()


def encode_header(sequence: int, error: str = "") -> bytes:
    """Encode the header of an RPC response or stream item."""
    return pack(rpc.Header(Error=error, Seq=sequence))


def encode_with_rows(body: Mapping[str, object], key: str, rows: Sequence[bytes]) -> bytes:
    """Encode `{**body, key: rows}` as MessagePack, where each item of `rows` is already encoded."""
    head = pack({**body, key: None}).removesuffix(pack(None))
    return b"".join((head, _array_packer.pack_array_header(len(rows)), *rows))


def encode_with_lists(body: Mapping[str, object], lists: Mapping[str, Sequence[bytes]]) -> bytes:
    """Like `encode_with_rows`, for several lists."""
    parts = [_array_packer.pack_map_header(len(body) + len(lists)), *(pack(key) + pack(body[key]) for key in body)]
    for key, rows in lists.items():
        parts += pack(key), _array_packer.pack_array_header(len(rows)), *rows
    return b"".join(parts)


def encode_event(event: MembersChanged | UserEventReceived) -> bytes:
    """Encode a member or user event for an RPC stream."""
    label = event.kind.label
    if isinstance(event, MembersChanged):
        return pack(rpc.MemberEvent(Event=label, Members=[member_map(member) for member in event.members]))
    payload = event.payload or None
    return pack(
        rpc.UserEvent(Coalesce=event.coalesce, Event=label, LTime=event.ltime, Name=event.name, Payload=payload)
    )


def encode_update(member: Member) -> bytes:
    """Encode a synthetic `member-update` event, which did not come from the detector."""
    return pack(rpc.MemberEvent(Event="member-update", Members=[member_map(member)]))


def encode_query_event(event: QueryReceived, id: int) -> bytes:
    """Encode a received query for an RPC stream. Clients pass `id` when they respond."""
    payload = event.payload or None
    return pack(rpc.QueryEvent(Event=event.kind.label, ID=id, LTime=event.ltime, Name=event.name, Payload=payload))


def encode_query_item(kind: str, node: str, payload: bytes) -> bytes:
    """Encode an ack, a response or the end of a client's query."""
    return pack(rpc.QueryItem(From=node, Payload=payload or None, Type=kind))


def evidence_map(entry: Mapping[str, Any]) -> rpc.Evidence:
    """Convert an entry of a node's history from the detector's format to the RPC format."""
    source = ""
    match entry["source"]:
        case [str(host), int(port)]:
            source = join_host_port(host, port)
    return rpc.Evidence(
        At=entry["at"],
        By=entry["by"],
        Facts=entry["facts"],
        Finding=entry["finding"],
        Late=entry["late"],
        Score=entry["score"],
        Source=source,
    )
