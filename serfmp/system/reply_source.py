"""Lets a UDP socket that is bound to all addresses reply from the address that a packet was sent to.

The kernel reports that address as ancillary data, and takes the source of a reply in the same form: `IP_PKTINFO` in
ip(7), `IPV6_PKTINFO` in ipv6(7). An IPv6 socket also reports IPv4 addresses, mapped.
"""

from __future__ import annotations

import socket
from typing import Final, TypeAlias

_IP_PKTINFO: Final = 8
"""The constant of Linux, which has no name in Python 3.11."""

SPACE: Final = socket.CMSG_SPACE(20)
"""Bytes of ancillary data that `recvmsg` needs."""

Ancillary: TypeAlias = list[tuple[int, int, bytes]]


def enable(sock: socket.socket) -> bool:
    """Let the kernel report the destination of each packet. Return False if it cannot."""
    try:
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
    except OSError:
        return False
    return True


def for_reply(received: Ancillary) -> Ancillary:
    """Return the ancillary data for `sendmsg`. The interface in it is cleared, so that the routing table chooses it."""
    return [
        (level, kind, data[:16] + bytes(4) if level == socket.IPPROTO_IPV6 else bytes(4) + data[4:])
        for level, kind, data in received
    ]
