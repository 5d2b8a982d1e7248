"""A newcomer on the loopback device, which asks for the agents of a cluster by multicast DNS.

It has no cache, so every answer comes from a running process.
"""

from __future__ import annotations

import socket
import uuid

from serfmp.config.interfaces import list_addresses
from serfmp.io.mdns_link import GROUPS, PACKET_SIZE, PORT
from serfmp.io.mdns_messages import Service

LOOPBACK = "127.0.0.1"
LOOK_S = 0.1
"""Seconds to wait for an answer."""


def new_cluster() -> str:
    """Return a cluster name that is unique on this network."""
    return f"c{uuid.uuid4().hex[:10]}"


def loopback_name() -> str:
    """Return the name of the loopback interface."""
    return next(own.interface for own in list_addresses() if str(own.address) == LOOPBACK)


def find_agents(cluster: str) -> list[str]:
    """Ask once, and return the `address:port` of the agents that answer."""
    service = Service(cluster, "newcomer", LOOPBACK, 1)
    found: list[str] = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(LOOPBACK))
        sock.settimeout(LOOK_S)
        sock.sendto(service.question(), (GROUPS[4], PORT))
        try:
            while True:
                found += service.read_addresses(sock.recv(PACKET_SIZE))
        except TimeoutError:
            return found
