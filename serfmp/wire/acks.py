"""Builds replies to pings without involving the detector process."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from serfmp.errors import RemoteError
from serfmp.wire.address import to_text
from serfmp.wire.messages import Ack, MessageType, Ping, decode_packet_message, encode
from serfmp.wire.msgpack_raw import pack

_PING: Final = int(MessageType.PING)
_ABOUT_MEMBERS: Final = frozenset({int(MessageType.SUSPECT), int(MessageType.ALIVE), int(MessageType.DEAD)})


def ack_for(parts: Sequence[bytes], host: str, port: int, node: str, payload: bytes) -> tuple[str, int, bytes] | None:
    """Return `(reply host, reply port, encoded ack)` for a packet whose messages (`parts`) start with a ping.

    The packet came from `host` and `port`, and `node` is the local node's name. Return None if the detector must handle
    the packet, for example because it also claims that `node` has failed.
    """
    if parts[0][0] != _PING:
        return None
    if len(parts) > 1:
        name = b"\xa4Node" + pack(node)
        if any(part[0] == _PING or (part[0] in _ABOUT_MEMBERS and name in part) for part in parts[1:]):
            return None
    try:
        ping = decode_packet_message(parts[0])
        if not isinstance(ping, Ping) or ping.node not in {"", node}:
            return None
        if ping.source_port and ping.source_address:
            host, port = to_text(ping.source_address), ping.source_port
    except RemoteError:
        return None
    return host, port, encode(Ack(ping.sequence, payload))
