"""Routes of the host, and the socket options for multicast and for the size of packets."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

_ROUTE_UP: Final = 0x1
_ROUTE_REJECTS: Final = 0x200
_IP_MTU_DISCOVER: Final = 10
_IP_PMTUDISC_DO: Final = 2
_IP_MULTICAST_ALL: Final = 49


def default_route_metrics(version: int, limit: int) -> dict[str, int]:
    """Return the interfaces of the default routes for IPv4 or IPv6, with their metrics. Read at most `limit` routes."""
    found = {}
    with suppress(OSError), Path("/proc/net/route" if version == 4 else "/proc/net/ipv6_route").open() as routes:
        for route in islice(routes, limit):
            if version == 4:
                name, target, _gateway, flags, _references, _use, metric, mask, *_ = route.split()
                is_default = target == mask == "00000000"
            else:
                _target, length, _source, _length, _gateway, metric, _references, _use, flags, name = route.split()
                is_default = length == "00"
            if is_default and int(flags, 16) & (_ROUTE_UP | _ROUTE_REJECTS) == _ROUTE_UP:
                found[name] = int(metric, 10 if version == 4 else 16)
    return found


def forbid_fragments(sock: socket.socket) -> None:
    """Keep this host and routers from fragmenting the packets of an IPv4 socket, if the system can."""
    with suppress(OSError):
        sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DO)


def join_group(sock: socket.socket, group: str, index: int) -> None:
    """Receive a multicast group on the interface with this index; with 0, routes decide. Raise OSError."""
    packed = socket.inet_pton(sock.family, group)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, struct.pack("16sI", packed, index))
        return
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, struct.pack("4s4xi", packed, index))
    # By default, Linux also delivers packets from interfaces on which other programs have joined the group.
    with suppress(OSError):
        sock.setsockopt(socket.IPPROTO_IP, _IP_MULTICAST_ALL, 0)


def set_multicast_interface(sock: socket.socket, index: int, ipv4_source: bytes) -> None:
    """Send multicast through the interface with this index; with 0, routes decide. Raise OSError.

    `ipv4_source` is an address of the interface, or empty. Linux would not choose that of the loopback interface.
    """
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, index)
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, struct.pack("4x4si", ipv4_source, index))
