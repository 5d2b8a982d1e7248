"""Tests whether raw IP addresses are public, or belong to given networks."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address, ip_network

from serfmp.errors import UserError
from serfmp.wire.address import MAPPED_PREFIX, V6_LENGTH, to_text


def is_public(addr: bytes) -> bool:
    """Return whether a raw address is in a globally routable range."""
    return ip_address(to_text(addr)).is_global


class Networks:
    """A list of networks in CIDR notation. It contains an address if one of the networks does.

    An IPv4 address mapped into IPv6 counts as the IPv4 address, both in the list and in lookups.
    """

    def __init__(self, texts: Iterable[str]) -> None:
        """Parse CIDR networks or single addresses. Raise `UserError` for the first invalid string."""
        self._masks = tuple(dict.fromkeys(map(_parse, texts)))

    def __contains__(self, address: bytes) -> bool:
        """Return whether a network contains the raw address."""
        if len(address) == V6_LENGTH and address.startswith(MAPPED_PREFIX):
            address = address[len(MAPPED_PREFIX) :]
        size, value = len(address), int.from_bytes(address, "big")
        return any(size == length and value & mask == network for length, mask, network in self._masks)


def _parse(text: str) -> tuple[int, int, int]:
    """Parse CIDR notation into (address length in bytes, netmask, first address)."""
    try:
        network = ip_network(text.strip(), strict=False)
    except ValueError:
        raise UserError(
            f"{text!r} is not a valid network; use CIDR notation, such as 10.0.0.0/8 or 2001:db8::/32"
        ) from None
    first, bits = network.network_address.packed, network.prefixlen
    if len(first) == V6_LENGTH and first.startswith(MAPPED_PREFIX) and bits >= 8 * len(MAPPED_PREFIX):
        first, bits = first[len(MAPPED_PREFIX) :], bits - 8 * len(MAPPED_PREFIX)
    width = 8 * len(first)
    return len(first), (1 << width) - (1 << (width - bits)), int.from_bytes(first, "big")
