"""The process that carries all packets between the hosts of `links.py`, and delays or drops them.

It reads each packet from a TUN device of the router, and writes it back when `link_model` says that it arrives. It is
a process and not a thread, so that a busy test does not add to the delays. Its arguments are two file descriptors: the
device, and a connection on which it receives calls of `Relay` methods. It exits when that connection closes.
"""

import contextlib
import heapq
import itertools
import os
import random
import select
import socket
import sys
import time
from collections import Counter
from multiprocessing.connection import Connection

from tests.harness.link_model import Direction, Link

NICENESS = -15
"""Keeps other work on the machine from adding to the delays."""


class Relay:
    """Holds the packets in flight. A host is identified by its IPv4 address."""

    def __init__(self) -> None:
        self._sites: dict[str, str] = {}
        self._directions: dict[tuple[str, str], Direction] = {}
        self._silent: set[str] = set()
        self._sent: Counter[str] = Counter()
        self._received: Counter[str] = Counter()
        self._in_flight: list[tuple[float, int, str, bytes]] = []
        self._numbers = itertools.count()

    def add_host(self, address: str, site: str) -> None:
        """Carry the packets of another host."""
        self._sites[address] = site

    def set_link(self, one: str, other: str, link: Link) -> None:
        """Set or replace the link between two sites."""
        for way in ((one, other), (other, one)):
            self._directions.setdefault(way, Direction(link, random.Random(repr(way)))).link = link

    def set_silent(self, address: str, is_silent: bool) -> None:
        """Start or stop dropping all packets from and to a host."""
        (self._silent.add if is_silent else self._silent.discard)(address)

    def count_bytes(self, address: str) -> tuple[int, int]:
        """Return the bytes that a host has sent, and those that it has received."""
        return self._sent[address], self._received[address]

    def accept(self, packet: bytes, now: float) -> None:
        """Put a packet on its way, or drop it."""
        if packet[0] >> 4 != 4:  # the kernel sends IPv6 router solicitations on each new device
            return
        source, target = socket.inet_ntoa(packet[12:16]), socket.inet_ntoa(packet[16:20])
        self._sent[source] += len(packet)
        if any(host not in self._sites or host in self._silent for host in (source, target)):
            return
        direction = self._directions.get((self._sites[source], self._sites[target]))
        arrival = direction.send(len(packet), now) if direction else now
        if arrival is not None:
            heapq.heappush(self._in_flight, (arrival, next(self._numbers), target, packet))

    def seconds_until_arrival(self, now: float) -> float | None:
        """Return the seconds until the next packet arrives, or None if no packet is in flight."""
        return max(0.0, self._in_flight[0][0] - now) if self._in_flight else None

    def take_arrived(self, now: float) -> list[bytes]:
        """Remove the packets that have arrived, and return them in their order."""
        arrived = []
        while self._in_flight and self._in_flight[0][0] <= now:
            _, _, target, packet = heapq.heappop(self._in_flight)
            self._received[target] += len(packet)
            arrived.append(packet)
        return arrived


def serve(device: int, control: Connection) -> None:
    """Carry packets and answer calls. Raise EOFError when `control` is closed."""
    relay = Relay()
    while True:
        ready, _, _ = select.select([device, control], [], [], relay.seconds_until_arrival(time.monotonic()))
        if control in ready:
            method, *arguments = control.recv()
            control.send(getattr(relay, method)(*arguments))
        if device in ready:
            relay.accept(os.read(device, 65536), time.monotonic())
        for packet in relay.take_arrived(time.monotonic()):
            os.write(device, packet)


if __name__ == "__main__":
    os.setpriority(os.PRIO_PROCESS, 0, NICENESS)
    # `select` rejects descriptors above 1023, which a large test run may pass.
    with contextlib.suppress(EOFError, KeyboardInterrupt):
        serve(os.dup(int(sys.argv[1])), Connection(os.dup(int(sys.argv[2]))))
