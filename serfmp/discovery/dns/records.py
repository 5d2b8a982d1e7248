"""Encodes the DNS records for the instances of a service.

The records refer to the queried name by a compression pointer, so an answer is the header, the question as it was sent,
and as many of these records as fit.

| an instance has             | its SRV target          | A and AAAA                                    |
| the address of its node     | `LABEL.node.DOMAIN`     | that address                                  |
| an IP address of its own    | `HEX.addr.DOMAIN`       | that address                                  |
| a host name                 | that name               | a CNAME, if no instance has an IP address     |

An answer omits the records of silent members (`serfmp.services.detector.silence`), if at least half of its records
remain. Many silent members suggest a fault of this agent, or an overload that would crush the rest. HTTP, watches and
templates wait for the verdict, because their readers reload or move keys at each change.
"""

from __future__ import annotations

import socket
import struct
from array import array
from bisect import bisect_right
from collections.abc import Collection, Iterable, Sequence
from enum import Enum, auto
from itertools import accumulate
from typing import Final

from serfmp.discovery.dns import messages as dns
from serfmp.discovery.dns.messages import ASKED_NAME
from serfmp.discovery.listings import CatalogNode, Listing
from serfmp.wire.address import MAPPED_PREFIX

ADDRESS_TYPES: Final = {4: dns.A, 16: dns.AAAA}
"""The record type for each address length in bytes."""

_SRV: Final = struct.Struct(">HHH")
"""The fixed fields of an SRV record: priority, weight and port."""
_TARGET_OFFSET: Final = len(dns.encode_record(ASKED_NAME, dns.SRV, 0, b"")) + _SRV.size
"""Position of the target's name in an SRV record. RFC 2782 forbids compressing it."""


class Lack(Enum):
    """Why a service's DNS name has no records of any type."""

    INSTANCES = auto()
    """No instance has the requested tag."""
    USABLE = auto()
    """None of the service's instances is usable."""


class RecordSet:
    """The encoded DNS records that answer one question. `service` is empty unless a service was queried.

    If the only record is a CNAME, `alias` is its target in wire form.
    """

    __slots__ = ("_data", "_ends", "_rotates", "_turn", "alias", "count", "is_srv", "lack", "service", "size")

    def __init__(
        self,
        answers: Sequence[bytes],
        extras: Sequence[bytes] = (),
        *,
        rotates: bool = False,
        service: str = "",
        is_srv: bool = False,
        lack: Lack | None = None,
        alias: bytes = b"",
    ) -> None:
        # Answers go first: a client can ask for a missing address, but not for a missing instance.
        records = [*answers, *extras]
        self._data = b"".join(records)
        self._ends = array("I", accumulate(map(len, records), initial=0))
        self._rotates = rotates
        self._turn = -1
        self.count = len(answers)
        self.service = service
        self.is_srv = is_srv
        self.lack = lack
        self.alias = alias
        self.size = self._ends[self.count]
        """Bytes of all answers, without additional records."""

    @property
    def memory(self) -> int:
        """Approximate memory use in bytes, including the record set's key in a dictionary."""
        return len(self._data) + self._ends.itemsize * len(self._ends) + 700

    def fit(self, room: int) -> tuple[int, int, bytes]:
        """Return (answer count, additional count, encoded records) for as many records as fit in `room` bytes."""
        fitting = bisect_right(self._ends, room) - 1
        end = self._ends[fitting]
        if self._rotates and fitting:
            self._turn += 1
            start = self._ends[self._turn % fitting]
            return fitting, 0, self._data[start:end] + self._data[:start]
        if fitting < self.count:
            return fitting, 0, self._data[:end]
        return self.count, fitting - self.count, self._data[:end]


class RecordEncoder:
    """Encodes the records of one domain, which is given in its wire form.

    The caller keeps `silent`, the names of the silent members, up to date.
    """

    def __init__(self, domain: bytes, ttl: int, silent: Collection[str]) -> None:
        self._ttl = ttl
        self._silent = silent
        self._nodes = dns.encode_label("node") + domain
        self._addresses = dns.encode_label("addr") + domain

    def name_of(self, host: CatalogNode) -> bytes:
        """Return a member's DNS name in wire form."""
        return dns.encode_label(host.label) + self._nodes

    def address_record(self, address: bytes, name: bytes = ASKED_NAME) -> bytes:
        """Return an A or AAAA record."""
        return dns.encode_record(name, ADDRESS_TYPES[len(address)], self._ttl, address)

    def addresses(self, service: str, listings: Sequence[Listing], kind: int, *, is_near: bool) -> RecordSet:
        """Return the answer to a question for A, AAAA or ANY.

        With `is_near`, only the first (nearest) address is included.
        """
        addresses = [(address, one) for one in listings if (address := _address_of(one))]
        if not addresses:
            # A name has at most one CNAME, and no address beside it.
            names = list(self._choose((_encode_host_name(one.own_address), one) for one in listings))
            aliases = [dns.encode_record(ASKED_NAME, dns.CNAME, self._ttl, name) for name in names[:1]]
            return RecordSet(aliases, service=service, alias=b"".join(names[:1]))
        wanted = ((address, one) for address, one in addresses if kind in {dns.ANY, ADDRESS_TYPES[len(address)]})
        chosen = list(self._choose(wanted))
        if is_near:
            chosen = chosen[:1]
        return RecordSet([self.address_record(address) for address in chosen], rotates=True, service=service)

    def srv_records(self, service: str, listings: Sequence[Listing], asked: bytes, *, is_near: bool) -> RecordSet:
        """Return the SRV records and their targets' addresses.

        With `is_near`, priorities follow the listings' order.
        """
        records = []
        for rank, listing in enumerate(listings, 1):
            if is_near:
                record = self._srv_record(listing, min(rank, 0xFFFF))
            else:
                record = listing.srv = listing.srv or self._srv_record(listing, 1)
            records.append((record, listing))
        answers = self._choose(records)
        extras: dict[bytes, bytes] = {}
        start = dns.HEADER_SIZE + len(asked) + 4 + _TARGET_OFFSET
        for record, listing in answers.items():
            target = record[_TARGET_OFFSET:]
            if target not in extras and (address := _address_of(listing)):
                # Compress the name as a pointer to the SRV target, if that is within a pointer's range.
                extras[target] = self.address_record(address, dns.encode_pointer(start) or target)
            start += len(record)
        return RecordSet(list(answers), list(extras.values()), service=service, is_srv=True)

    def _choose(self, candidates: Iterable[tuple[bytes, Listing]]) -> dict[bytes, Listing]:
        """Return the distinct records that are not empty, in order. Omit those of silent members if half remain.

        Several instances can have one record, such as an address. It remains if any of their members is not silent.
        """
        records: dict[bytes, Listing] = {}
        heard: dict[bytes, Listing] = {}
        silent = self._silent
        for record, listing in candidates:
            if record:
                records.setdefault(record, listing)
                if silent and listing.node not in silent:
                    heard.setdefault(record, listing)
        return heard if silent and 2 * len(heard) >= len(records) else records

    def _srv_record(self, listing: Listing, priority: int) -> bytes:
        """Return an instance's SRV record, or b"" if its host name is not a valid DNS name."""
        address = _address_of(listing)
        if address == listing.host.address:
            target = self.name_of(listing.host)
        elif address:
            target = dns.encode_label(address.hex()) + self._addresses
        else:
            target = _encode_host_name(listing.own_address)
        if not target:
            return b""
        data = _SRV.pack(priority, listing.weight, listing.port) + target
        return dns.encode_record(ASKED_NAME, dns.SRV, self._ttl, data)


def _address_of(listing: Listing) -> bytes:
    """Return the IP address of an instance, or b"" if it has a host name."""
    text = listing.own_address
    if not text:
        return listing.host.address
    try:
        return socket.inet_pton(socket.AF_INET6 if ":" in text else socket.AF_INET, text).removeprefix(MAPPED_PREFIX)
    except OSError:
        return b""


def _encode_host_name(text: str) -> bytes:
    """Return a host name in wire form, or b"" if it is invalid."""
    name = text.removesuffix(".")
    if ":" in name or not all(0 < len(label) <= 63 for label in name.split(".")):
        return b""
    return dns.encode_name(name)
