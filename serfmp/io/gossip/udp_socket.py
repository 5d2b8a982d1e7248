"""The UDP socket for gossip: packets with their arrival times, and reports of closed ports.

IPv4 members have plain IPv4 addresses here, even if the socket is dual-stack.
"""

from __future__ import annotations

import socket
import time
from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from serfmp.system.sockets import queue_icmp_errors, receive_packet, stamp_packets, take_error
from serfmp.wire.address import MAPPED_TEXT

PACKET_SIZE: Final = 65536
"""Maximum size of a packet in bytes."""

REPORT_INTERVAL: Final = 0.1
"""Minimum seconds between ICMP port unreachable errors passed to the detector. Any host can forge such errors."""

ERRORS_PER_READ: Final = 64
"""Maximum number of errors read from the socket's error queue at once."""


class Received(NamedTuple):
    """A received UDP packet, with its sender and arrival time."""

    data: bytes
    host: str
    port: int
    arrival: float
    """The packet's arrival time on the monotonic clock."""
    is_exact: bool
    """Whether `arrival` is exact enough to measure a round trip."""


class UdpSocket:
    """Receives and sends packets without blocking.

    `on_closed_port(host, port)` is called when a host reports that no process uses the port to which a packet was sent.
    """

    def __init__(self, descriptor: int, counters: Counter[str], on_closed_port: Callable[[str, int], None]) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.setblocking(False)
        stamp_packets(self._socket)
        queue_icmp_errors(self._socket, is_on=True)
        self._prefix = MAPPED_TEXT if self._socket.family == socket.AF_INET6 else ""
        """Prefix for IPv4 destinations: the IPv4-mapped prefix on an IPv6 socket, otherwise empty."""
        self._counters = counters
        self._on_closed_port = on_closed_port
        self._next_report = 0.0
        self._emptied_at = time.monotonic()
        """When the socket was last found empty: the earliest possible arrival time of any unread packet."""

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._socket.fileno()

    @property
    def bound_host(self) -> str:
        """The address that the socket is bound to."""
        return str(self._socket.getsockname()[0])

    def receive(self) -> Received | None:
        """Return the next packet, or None if there is none."""
        before = time.monotonic()
        try:
            data, source, stamp = receive_packet(self._socket, PACKET_SIZE)
        except BlockingIOError:
            self._emptied_at = before
            return None
        now = time.monotonic()
        # Without kernel timestamps, use the read time, as Serf does. Otherwise there would be no coordinates.
        arrival, is_exact = arrival_time(now if stamp is None else stamp + now - time.time(), self._emptied_at, now)
        return Received(data, source[0].removeprefix(MAPPED_TEXT), source[1], arrival, is_exact)

    def send(self, data: bytes, host: str, port: int) -> None:
        """Send a packet. Raise `OSError` if the kernel does not take it."""
        target = (host if ":" in host else self._prefix + host, port)
        try:
            sent = self._socket.sendto(data, target)
        except BlockingIOError:
            raise
        except OSError:
            # The kernel may have returned the error of an earlier packet, and then sends this one at the second
            # attempt.
            self.read_errors()
            sent = self._socket.sendto(data, target)
        self._counters["memberlist.udp.sent"] += sent

    def read_errors(self) -> None:
        """Read up to `ERRORS_PER_READ` queued ICMP errors. The descriptor signals an error until all are read."""
        for _ in range(ERRORS_PER_READ):
            error = take_error(self._socket)
            if error is None:
                return
            is_closed_port, host, port = error
            if is_closed_port and time.monotonic() >= self._next_report:
                self._next_report = time.monotonic() + REPORT_INTERVAL
                self._on_closed_port(host.removeprefix(MAPPED_TEXT), port)


def arrival_time(stamp: float, earliest: float, now: float) -> tuple[float, bool]:
    """Return a packet's arrival time and whether it is exact: `stamp` if plausible, otherwise `now`.

    The kernel stamps packets with wall time. After a step of the wall clock, the converted stamp may be before
    `earliest` or after `now`.
    """
    return (stamp, True) if earliest <= stamp <= now else (now, False)
