"""The sockets of multicast discovery for one version of IP, on one network interface.

The *listener* receives questions on port 5353, which it shares with other programs, and sends the answers. The *asker*
sends questions and receives the answers on a private port.

The listener is bound to the multicast group where that is possible. So it steals no unicast packets from the host's own
responder, and answers no host outside the local network. Where that binding is unsupported, it answers only link-local
IPv6 addresses, and IPv4 addresses that are not public. Both sockets are non-blocking.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from serfmp.config.interfaces import list_addresses
from serfmp.io.mdns_messages import Service
from serfmp.process.loop import Loop
from serfmp.system.interfaces import CAN_BIND_GROUP, interface_index, join_group, set_multicast_interface, share_port

PORT: Final = 5353
GROUPS: Final = {4: "224.0.0.251", 6: "ff02::fb"}

PACKET_SIZE: Final = 9000
"""Maximum size of a message in bytes (RFC 6762, section 17)."""


class Link:
    """Advertises `service` over mDNS, and calls `on_found(address)` for each agent that it discovers.

    With an empty `interface`, the routing table selects one. The constructor may raise OSError.
    """

    def __init__(
        self, loop: Loop, service: Service, version: int, interface: str, on_found: Callable[[str], None]
    ) -> None:
        self._service = service
        self._on_found = on_found
        self._group = GROUPS[version]
        index, source = 0, b""
        if interface:
            own = next((own for own in list_addresses(interface) if own.address.version == version), None)
            if own is None:
                raise OSError(f"interface '{interface}' has no IPv{version} address")
            index, source = interface_index(own.interface), own.address.packed
        # An IPv6 socket can be bound to the group only together with an interface.
        self._hears_unicast = not CAN_BIND_GROUP or (version == 6 and not index)
        family = socket.AF_INET if version == 4 else socket.AF_INET6
        with ExitStack() as stack:
            self._listener = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            share_port(self._listener)
            if version == 4:
                self._listener.bind(("0.0.0.0" if self._hears_unicast else self._group, PORT))
            else:
                self._listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                self._listener.bind(("::", PORT) if self._hears_unicast else (self._group, PORT, 0, index))
            join_group(self._listener, self._group, index, source)
            self._asker = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            set_multicast_interface(self._asker, index, source)
            for sock, read in ((self._listener, self._read_question), (self._asker, self._read_answer)):
                sock.setblocking(False)
                loop.add(sock, read)
                stack.callback(loop.remove, sock)
            self._resources = stack.pop_all()

    def ask(self) -> None:
        """Multicast an mDNS query for the cluster's agents. Raise OSError if sending fails."""
        self._asker.sendto(self._service.question(), (self._group, PORT))

    def close(self) -> None:
        """Close both sockets."""
        self._resources.close()

    def _read_question(self, _events: int) -> None:
        packet, sender = _receive(self._listener)
        if not packet or (self._hears_unicast and not _may_be_near(sender)):
            return
        if answer := self._service.answer(packet, repeat_question=sender[1] != PORT):
            with suppress(OSError):  # the sender asks again
                self._listener.sendto(answer, sender)

    def _read_answer(self, _events: int) -> None:
        packet, sender = _receive(self._asker)
        if packet and sender[1] == PORT:
            for address in self._service.read_addresses(packet):
                self._on_found(address)


def _may_be_near(sender: tuple[str, int, int, int]) -> bool:
    # Of IPv6 addresses, only link-local ones have a scope.
    return bool(sender[3]) if ":" in sender[0] else not ipaddress.ip_address(sender[0]).is_global


def _receive(sock: socket.socket) -> tuple[bytes, tuple[str, int, int, int]]:
    """Return a packet and its sender. With IPv4 the sender has only host and port."""
    try:
        return sock.recvfrom(PACKET_SIZE)
    except OSError:
        return b"", ("", 0, 0, 0)
