"""Convert addresses between raw bytes, as on the wire, and text.

A raw address has 4 bytes (IPv4) or 16 (IPv6, or IPv4 mapped into IPv6). Agents compare these bytes, so they are kept
and passed on as received. Text is only for connecting and for output; both forms of an IPv4 address give the same text.

`ipaddress` is imported where it is needed, because IPv4 addresses do not need it.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from serfmp.errors import UserError
from serfmp.wire.errors import WireError

V4_LENGTH: Final = 4
V6_LENGTH: Final = 16
MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
"""The first 12 bytes of an IPv4 address mapped into IPv6."""
MAPPED_TEXT: Final = "::ffff:"
"""The same prefix as text, as IPv6 sockets use it for IPv4 addresses."""
SRV_SCHEME: Final = "srv:"
"""Beginning of an address to join: DNS service records."""

_CACHED: Final = 1024
"""Number of cached texts of IPv6 addresses, which take microseconds to make. Each takes 250 bytes in each process."""

_DIGITS: Final = tuple(map(str, range(256)))
"""Looking a byte up is three times as fast as formatting it."""


def to_text(addr: bytes) -> str:
    """Return the text of a raw address. Raise `WireError` if it has neither 4 nor 16 bytes."""
    if len(addr) not in {4, 16}:
        raise WireError(f"an address has {len(addr)} bytes instead of 4 or 16")
    if len(addr) == V4_LENGTH or addr.startswith(MAPPED_PREFIX):
        return f"{_DIGITS[addr[-4]]}.{_DIGITS[addr[-3]]}.{_DIGITS[addr[-2]]}.{_DIGITS[addr[-1]]}"
    return _v6_text(addr)


@lru_cache(maxsize=_CACHED)
def _v6_text(addr: bytes) -> str:
    from ipaddress import IPv6Address

    return str(IPv6Address(addr))


def from_text(host: str) -> bytes:
    """Return the raw bytes of an IP address: 4 for IPv4, 16 for IPv6. Raise `UserError` for other text."""
    from ipaddress import ip_address

    try:
        return ip_address(host).packed
    except ValueError:
        raise UserError(f"{host!r} is not an IP address; give one such as 192.0.2.7 or 2001:db8::7") from None


def raw_forms(host: str) -> tuple[bytes, ...]:
    """Return all raw addresses whose text is `host`: two for IPv4, one for IPv6, none for other text."""
    try:
        addr = from_text(host)
    except UserError:
        return ()
    return tuple(form for form in (addr, MAPPED_PREFIX + addr[-V4_LENGTH:]) if to_text(form) == host)


def join_host_port(host: str, port: int | str) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_public(addr: bytes) -> bool:
    """Return whether a raw address is reachable from the internet."""
    from ipaddress import ip_address

    return ip_address(to_text(addr)).is_global


class Networks:
    """A list of networks in CIDR notation. It contains an address if one of the networks does.

    An IPv4 address mapped into IPv6 counts as the IPv4 address, in the list as well as in the test.
    """

    __slots__ = ("_masks",)

    def __init__(self, texts: Iterable[str]) -> None:
        """Raise `UserError` for the first text that is neither a network nor an address."""
        self._masks = tuple(dict.fromkeys(map(_parse, texts)))

    def __contains__(self, address: bytes) -> bool:
        """Return whether a network contains the raw address."""
        if len(address) == V6_LENGTH and address.startswith(MAPPED_PREFIX):
            address = address[len(MAPPED_PREFIX) :]
        size, value = len(address), int.from_bytes(address, "big")
        return any(size == length and value & mask == network for length, mask, network in self._masks)


def _parse(text: str) -> tuple[int, int, int]:
    """Return the length of the network's addresses in bytes, its mask and its first address."""
    from ipaddress import ip_network  # not needed by agents without a list

    try:
        network = ip_network(text.strip(), strict=False)
    except ValueError:
        raise UserError(f"{text!r} is not a network; give one such as 10.0.0.0/8 or 2001:db8::/32") from None
    first, bits = network.network_address.packed, network.prefixlen
    if len(first) == V6_LENGTH and first.startswith(MAPPED_PREFIX) and bits >= 8 * len(MAPPED_PREFIX):
        first, bits = first[len(MAPPED_PREFIX) :], bits - 8 * len(MAPPED_PREFIX)
    width = 8 * len(first)
    return len(first), (1 << width) - (1 << (width - bits)), int.from_bytes(first, "big")
