"""Lets a UDP socket that is bound to all addresses reply from the address that a packet was sent to.

The kernel reports that address as ancillary data, and takes the source of a reply in the same form: `IP_PKTINFO` in
ip(7), `IPV6_PKTINFO` in ipv6(7). IPv6 sockets report IPv4 destinations as `::ffff:a.b.c.d`. This works only on Linux;
elsewhere, the routing table selects the source address.
"""

from __future__ import annotations

import socket
import sys
from typing import Final, TypeAlias

from serfmp.system import BACK_END

_IP_PKTINFO: Final = 8
"""Linux's `IP_PKTINFO` socket option, which Python 3.11 does not define."""

_SPACE: Final = 64
"""Bytes for the ancillary data of a packet."""

Ancillary: TypeAlias = list[tuple[int, int, bytes]]


def enable(sock: socket.socket) -> bool:
    """Let the kernel report the destination of each packet. Return False if it cannot."""
    if sys.platform != "linux" or BACK_END != "linux":
        return False
    try:
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
    except OSError:
        return False
    return True


def receive(sock: socket.socket, size: int) -> tuple[bytes, tuple[str, int], Ancillary]:
    """Receive a packet and return `(data, source, destination)`.

    `destination` is the kernel's raw ancillary data; pass it to `reply`. Requires a successful `enable`. Raise OSError
    on failure.
    """
    if sys.platform == "win32":
        raise NotImplementedError
    packet, destination, _flags, source = sock.recvmsg(size, _SPACE)
    return packet, source, destination


def reply(sock: socket.socket, packet: bytes, target: tuple[str, int], asked: Ancillary) -> None:
    """Reply from the local address at which the request arrived (`asked`, from `receive`). Raise OSError on failure."""
    if sys.platform == "win32":
        raise NotImplementedError
    # The interface is cleared, so that the routing table chooses it.
    source = [
        (level, kind, data[:16] + bytes(4) if level == socket.IPPROTO_IPV6 else bytes(4) + data[4:])
        for level, kind, data in asked
    ]
    sock.sendmsg([packet], source, 0, target)
