"""ICMP errors that concern a socket, from the error queue of Linux (`IP_RECVERR` in ip(7)).

A TCP socket gets them while it connects. Older kernels report only the error number there.
"""

from __future__ import annotations

import errno
import socket
import struct
from typing import Final, NamedTuple

# Constants of Linux without a name in Python; `_READ_ERRORS` is MSG_ERRQUEUE.
_IPV4_OPTION: Final = (socket.IPPROTO_IP, 11)
_IPV6_OPTION: Final = (socket.IPPROTO_IPV6, 25)
_READ_ERRORS: Final = 0x2000
_ICMP_ORIGINS: Final = frozenset({2, 3})

_EXTENDED_ERROR: Final = struct.Struct("=IB")
"""The first fields of `struct sock_extended_err`: error number and origin."""
_ERROR_SPACE: Final = 512


class QueuedError(NamedTuple):
    """An error, with the destination of the packet that caused it."""

    is_closed_port: bool
    """Whether it is the ICMP error "port unreachable"."""
    host: str
    port: int


def queue_icmp_errors(sock: socket.socket, *, is_on: bool) -> None:
    """Let the kernel keep errors for `take_error`, or not."""
    sock.setsockopt(*_IPV4_OPTION, is_on)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(*_IPV6_OPTION, is_on)


def take_error(sock: socket.socket) -> QueuedError | None:
    """Remove the oldest error from the queue. Return None if it is empty."""
    try:
        _data, ancillary, _flags, target = sock.recvmsg(0, _ERROR_SPACE, _READ_ERRORS)
    except OSError:
        return None
    errors = [_EXTENDED_ERROR.unpack_from(data) for *option, data in ancillary if _is_error(*option)]
    is_closed = any(number == errno.ECONNREFUSED and origin in _ICMP_ORIGINS for number, origin in errors)
    return QueuedError(is_closed, *(target or ("", 0))[:2])


def _is_error(level: int, kind: int) -> bool:
    return (level, kind) in {_IPV4_OPTION, _IPV6_OPTION}
