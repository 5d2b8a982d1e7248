"""An mDNS neighbor on the loopback device: it sees what an agent announces, and announces addresses to it.

The neighbor has no cache, so every answer comes from a running process. It announces an address without a listener: an
agent that finds it fails to join. Needs the package zeroconf; see `can_discover`.
"""

from __future__ import annotations

import importlib
import socket
import uuid
from types import TracebackType
from typing import Any, Self

import psutil

from serfmp.io.mdns_link import GROUPS, PACKET_SIZE, PORT
from serfmp.io.mdns_messages import Service

LOOPBACK = "127.0.0.1"
LOOK_S = 0.1
LOOK_MS = 500
"""Milliseconds for one query."""


def can_discover() -> bool:
    """Return whether zeroconf is installed. This also imports it, so that measurements do not include the import."""
    try:
        importlib.import_module("zeroconf")
    except ImportError:
        return False
    return True


def new_cluster() -> str:
    """Return a cluster name that is unique on this network."""
    return f"c{uuid.uuid4().hex[:10]}"


def loopback_name() -> str:
    """Return the name of the loopback interface."""
    for name, found in psutil.net_if_addrs().items():
        if any(entry.address == LOOPBACK for entry in found):
            return name
    message = f"no interface has the address {LOOPBACK}"
    raise OSError(message)


class Neighbor:
    """A neighbor that runs until `close`."""

    def __init__(self, cluster: str) -> None:
        import zeroconf

        self._kind = f"_serf_{cluster}._tcp.local."
        self._library = zeroconf
        self._speaker: Any = zeroconf.Zeroconf(interfaces=[LOOPBACK], ip_version=zeroconf.IPVersion.V4Only)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._speaker.close()

    def sees(self, node: str) -> bool:
        """Return whether an agent with this name answers within half a second."""
        info = self._speaker.get_service_info(self._kind, f"{node}.{self._kind}", LOOK_MS)
        return info is not None and bool(info.port)

    def announce(self, node: str, port: int) -> None:
        """Announce an agent of the cluster at this port of the loopback address."""
        info = self._library.ServiceInfo(
            self._kind, f"{node}.{self._kind}", port=port, addresses=[b"\x7f\0\0\1"], server=f"{node}.local."
        )
        self._speaker.register_service(info, cooperating_responders=True, strict=False)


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
