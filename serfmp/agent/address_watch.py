"""Checks while the agent runs that the host still has the advertised address.

If the address is lost, members show this node as failed, so the watch logs the cause. An automatically chosen address
is replaced, but only within its family, because IPv4 members cannot reach an IPv6 address. An address set by the
operator never changes, because sockets may be bound to it.

A booting host may have a container bridge before it has a DHCP lease. So the agent also switches to a better address if
the new address is on the default route's interface, or the old address is on such a bridge. Otherwise switching is
unsafe: members may depend on the old address, such as a tunnel's. An IPv4 address on the default route stays until the
host loses it.

A configured address that the host lacks at startup is assumed to be a NAT address, and is not checked.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from serfmp.config.interfaces import HostAddress, has_address, private_addresses
from serfmp.system.interfaces import default_route_metrics
from serfmp.wire.address import MAPPED_PREFIX, to_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from serfmp.process.loop import Loop

POLL_INTERVAL: Final = 1.0
"""Seconds between checks that the host still has the advertised address (about 10 µs each)."""

POLLS_MISSED: Final = 2
"""Number of consecutive checks that must miss the advertised address before it counts as lost.

Renewing a DHCP lease can remove the address briefly.
"""

SEARCH_SHARE: Final = 0.002
"""Maximum share of a CPU for seeking a better address. One search takes 50 ms on a host with 300 interfaces."""

SEARCH_PAUSE_MAX: Final = 30.0
"""Maximum seconds between searches, even if they then exceed `SEARCH_SHARE`."""

_FIRST_ROUTES: Final = 8
"""Number of IPv4 routes that each poll reads. Linux sorts them by destination, so default routes come first."""

_LOCAL_BRIDGES: Final = ("docker", "br-", "podman", "cni", "lxcbr", "lxdbr", "virbr")
"""Common name prefixes of bridges that lead only to the host's own containers and virtual machines."""


class AddressWatch:
    """Periodically checks that the host still has the advertised address.

    `advertise(address)` is called with each new 16-byte address. `advertise` must be None if the operator set the
    address.
    """

    def __init__(
        self,
        loop: Loop,
        address: bytes,
        log: Callable[[str, str], None],
        advertise: Callable[[bytes], None] | None,
    ) -> None:
        self._address = address
        self._log = log
        self._advertise = advertise
        self._missed = 0
        self._search_at = 0.0
        self._gateways: dict[str, int] = {}
        self._interface = ""
        """The network interface on which the advertised address was last seen."""
        self._is_settled = advertise is None
        """Whether to keep the current address until the host loses it, even if a better address appears."""
        for own in self._list_choices():
            if own.address == address:
                self._adopt(own)
        if advertise is not None or has_address(address):
            loop.call_every(POLL_INTERVAL, self._poll)

    def _poll(self) -> None:
        if has_address(self._address):
            if self._missed >= POLLS_MISSED:
                self._log("INFO", f"The advertised address {to_text(self._address)} is assigned to this host again")
            self._missed = 0
            if not self._is_settled and self._is_search_due():
                began = time.thread_time()
                self._choose_again()
                pause = (time.thread_time() - began) / SEARCH_SHARE
                self._search_at = time.monotonic() + min(pause, SEARCH_PAUSE_MAX)
            return
        self._missed += 1
        if self._missed < POLLS_MISSED:
            return
        lost = f"The host no longer has the advertised address {to_text(self._address)}"
        new = self._find_other()
        if new is not None and self._advertise is not None:
            self._log("WARN", f"{lost}; advertising {to_text(new.address)} instead")
            self._adopt(new)
            self._advertise(new.address)
        elif self._missed == POLLS_MISSED:
            advice = "restart the agent with an address that this host has"
            if self._advertise is not None:
                advice = f"waiting for another {'IPv4' if _is_ipv4(self._address) else 'IPv6'} address"
            self._log("ERR", f"{lost}, so other members cannot reach this agent; {advice}")

    def _is_search_due(self) -> bool:
        """Return whether the pause is over, or the default routes changed, as they do with a DHCP lease."""
        before, self._gateways = self._gateways, default_route_metrics(4, _FIRST_ROUTES)
        return before != self._gateways or time.monotonic() >= self._search_at

    def _adopt(self, own: HostAddress) -> None:
        self._address, self._interface, self._missed = own.address, own.interface, 0
        self._is_settled = _is_on_ipv4_route(own)

    def _choose_again(self) -> None:
        choices = self._list_choices()
        if all(own.address != self._address for own in choices):  # its interface is down, perhaps for a moment
            return
        # On a host with only IPv6, the bridge of containers may have the only IPv4 address.
        usable = (own for own in choices if self._has_same_family(own) or _is_on_ipv4_route(own))
        if (best := next(usable, None)) is None or self._advertise is None:
            return
        if best.interface == self._interface and self._has_same_family(best):  # it may have got the route by now
            self._adopt(best._replace(address=self._address))
        elif best.has_default_route or self._interface.startswith(_LOCAL_BRIDGES):
            old, new = to_text(self._address), to_text(best.address)
            self._log("WARN", f"A better address than {old} is now available; advertising {new} ({best.interface})")
            self._adopt(best)
            self._advertise(best.address)

    def _has_same_family(self, own: HostAddress) -> bool:
        return _is_ipv4(own.address) == _is_ipv4(self._address)

    def _list_choices(self) -> list[HostAddress]:
        try:
            return [] if self._advertise is None else private_addresses()
        except OSError:  # out of file descriptors; the next check tries again
            return []

    def _find_other(self) -> HostAddress | None:
        """Return a replacement for the lost address: of the same family, on the default route or the same interface.

        While an interface is being configured, the only address may be one that leads nowhere, such as that of a bridge
        for containers.
        """
        for own in self._list_choices():
            if self._has_same_family(own) and (own.has_default_route or own.interface == self._interface):
                return own
        return None


def _is_on_ipv4_route(own: HostAddress) -> bool:
    return own.has_default_route and _is_ipv4(own.address)


def _is_ipv4(address: bytes) -> bool:
    return address.startswith(MAPPED_PREFIX)
