"""Answers DNS questions about the services and nodes of the catalog.

    NAME.service.DOMAIN, _NAME._tcp.service.DOMAIN     the passing instances
    NAME.near.DOMAIN, _NAME._tcp.near.DOMAIN           the same by distance
    LABEL.node.DOMAIN, and reverse names               members that are alive

The records of a service are kept encoded, by name and type, until the service changes. They refer to the asked name by
a pointer, so an answer is the header, the question as it was sent, and as many of these records as fit.

A truncated answer always has the same instances. With a random subset, haproxy would replace servers at each query.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from operator import add, attrgetter
from typing import Annotated, Final

from serfmp.bound import Bound
from serfmp.io.discovery import dns_messages as dns
from serfmp.io.discovery.catalog import Catalog, Host, Listing, list_views
from serfmp.io.discovery.dns_messages import ASKED_NAME, AUTHORITATIVE, ECHOED, HEADER, RESPONSE, DnsQuestion
from serfmp.services.answers import may_deny

NETWORK_SIZE: Final[Annotated[int, Bound("the answer is truncated", "serfmp.dns.truncated")]] = 1232
"""Maximum bytes of a DNS answer over UDP to another host. Networks lose the fragments of longer ones."""

LOOPBACK_SIZE: Final[Annotated[int, Bound("the answer is truncated", "serfmp.dns.truncated")]] = 8192
"""Maximum bytes of a DNS answer over UDP to a client on loopback."""

STREAM_SIZE: Final[Annotated[int, Bound("the answer is truncated", "serfmp.dns.truncated")]] = 65535
"""Maximum bytes of a DNS answer over TCP."""

_ADDRESS_TYPES: Final = {4: dns.A, 16: dns.AAAA}
"""Types of records by the length of their address."""
_SERVICE_TYPES: Final = frozenset({dns.A, dns.AAAA, dns.SRV})
_SRV: Final = struct.Struct(">HHH")
"""Priority, weight and port."""
_TARGET_OFFSET: Final = len(dns.encode_record(ASKED_NAME, dns.SRV, 0, b"")) + _SRV.size
"""Position of the target's name in an SRV record. RFC 2782 forbids to compress it."""
_SOA_NUMBERS: Final = struct.Struct(">5I")
"""Serial, refresh, retry, expire, and the TTL of negative answers. Only the last one has a use without transfers."""
_OPT: Final = {flag: dns.encode_opt(NETWORK_SIZE, flag) for flag in (0, dns.DNSSEC_OK)}
_IPV4_REVERSE: Final = ["in-addr", "arpa"]
_IPV6_REVERSE: Final = ["ip6", "arpa"]


class RecordSet:
    """The encoded answers to one question, each with an optional additional record."""

    __slots__ = ("_answer_ends", "_answers", "_ends", "_extras", "_rotates", "_turn", "count", "has_extras")

    def __init__(self, answers: Sequence[bytes], extras: Sequence[bytes] = (), *, rotates: bool = False) -> None:
        self.count = len(answers)
        self.has_extras = bool(extras)
        self._answers = b"".join(answers)
        self._extras = b"".join(extras)
        self._answer_ends = list(accumulate(map(len, answers), initial=0))
        self._ends = list(map(add, self._answer_ends, accumulate(map(len, extras), initial=0)))
        if not extras:
            self._ends = self._answer_ends
        self._rotates = rotates
        self._turn = -1

    def fit(self, room: int) -> tuple[int, bytes]:
        """Return the number of answers that fit into `room` bytes with their additional records, and these bytes."""
        count = bisect_right(self._ends, room) - 1
        end = self._answer_ends[count]
        if self._rotates and count:
            self._turn += 1
            start = self._answer_ends[self._turn % count]
            return count, self._answers[start:end] + self._answers[:start]
        return count, self._answers[:end] + self._extras[: self._ends[count] - end]


_NO_RECORDS: Final = RecordSet(())


class Zone:
    """The names of one domain. `shows_tags` turns on TXT records."""

    def __init__(self, catalog: Catalog, counters: Counter[str], domain: str, ttl: int, *, shows_tags: bool) -> None:
        self._catalog = catalog
        self._counters = counters
        self._ttl = ttl
        self._shows_tags = shows_tags
        self._domain = dns.encode_name(domain)
        self._nodes, self._services, self._near = (
            dns.encode_label(label) + self._domain for label in ("node", "service", "near")
        )
        self._tcp = {dns.encode_label("_tcp") + parent: parent for parent in (self._services, self._near)}
        self._kept: dict[tuple[bytes, int], RecordSet] = {}
        """Records of services by name and type."""
        self._kept_keys: dict[tuple[str, bool], list[tuple[bytes, int]]] = {}
        """The keys in `_kept` for each service, and whether they depend on distances."""
        catalog.on_listing.append(self._on_listing)
        catalog.on_round_trips.append(self._on_round_trips)

    def answer(self, query: bytes, limit: int) -> bytes:
        """Return the answer to a message, or nothing if it gets none. `limit` is one of the three sizes above."""
        try:
            question = dns.read_question(query)
        except dns.QueryError as error:
            self._counters["serfmp.dns.malformed"] += 1
            return b"" if error.code is None else dns.error_answer(query, error.code)
        records = self._kept.get((question.name, question.type))
        if records is None or question.dns_class != dns.INTERNET or question.edns >> 16 & 0xFF:
            code, records = self._look_up(question)
            if not records.count:
                return self._empty_answer(question, code)
        opt = _OPT[question.edns & dns.DNSSEC_OK] if question.size else b""
        if limit != STREAM_SIZE:
            limit = min(limit, question.size or dns.PLAIN_SIZE)
        count, body = records.fit(limit - dns.HEADER_SIZE - len(question.section) - len(opt))
        flags = question.flags & ECHOED | RESPONSE | AUTHORITATIVE
        if count < records.count:
            flags |= dns.TRUNCATED
            self._counters["serfmp.dns.truncated"] += 1
        extras = (count if records.has_extras else 0) + (1 if opt else 0)
        return HEADER.pack(question.id, flags, 1, count, 0, extras) + question.section + body + opt

    def _empty_answer(self, question: DnsQuestion, code: int) -> bytes:
        flags, soa = question.flags & ECHOED | RESPONSE | code & 0xF, b""
        if code in {dns.NOERROR, dns.NXDOMAIN}:
            flags |= AUTHORITATIVE
            if self._is_in_domain(question.name):
                soa = self._soa(question.name)
        else:
            self._counters["serfmp.dns.not_ready" if code == dns.SERVFAIL else "serfmp.dns.refused"] += 1
        opt = dns.encode_opt(NETWORK_SIZE, question.edns & dns.DNSSEC_OK, code) if question.size else b""
        return HEADER.pack(question.id, flags, 1, 0, bool(soa), bool(opt)) + question.section + soa + opt

    def _soa(self, name: bytes) -> bytes:
        domain = dns.encode_pointer(dns.HEADER_SIZE + len(name) - len(self._domain))  # in the question
        data = domain + dns.encode_label("hostmaster") + domain + _SOA_NUMBERS.pack(1, 3600, 600, 86400, self._ttl)
        return dns.encode_record(domain, dns.SOA, self._ttl, data)

    # --- names --------------------------------------------------------------------------------------------------------

    def _is_in_domain(self, name: bytes) -> bool:
        start = 0
        while len(name) - start > len(self._domain):  # label by label, because a label may contain any bytes
            start += name[start] + 1
        return name[start:] == self._domain

    def _look_up(self, question: DnsQuestion) -> tuple[int, RecordSet]:
        """Return the response code and the records."""
        name, kind = question.name, question.type
        if question.edns >> 16 & 0xFF:
            return dns.BADVERS, _NO_RECORDS
        if question.dns_class not in {dns.INTERNET, dns.ANY_CLASS} or kind in {dns.AXFR, dns.IXFR}:
            return dns.REFUSED, _NO_RECORDS
        if self._is_in_domain(name):
            records = self._find(name, kind)
            missing = dns.NXDOMAIN
        elif address := _read_reverse_name(name):
            records = self._find_address(address, kind)
            missing = dns.REFUSED
        else:
            return dns.REFUSED, _NO_RECORDS
        if records is None:
            return missing if may_deny(self._catalog.outlook, is_known=False) else dns.SERVFAIL, _NO_RECORDS
        return dns.NOERROR, records

    def _find(self, name: bytes, kind: int) -> RecordSet | None:
        """Return the records of a name in the domain, or None if it does not exist or they are not known."""
        if name == self._domain:
            return RecordSet([self._soa(name)]) if kind == dns.SOA else _NO_RECORDS
        if name in {self._nodes, self._services, self._near, *self._tcp}:
            return _NO_RECORDS
        label, parent = dns.split_label(name)
        if parent == self._nodes:
            host = self._catalog.by_label.get(label) or self._catalog.remembered_by_label.get(label)
            return None if host is None else self._node_records(host, kind)
        if parent in self._tcp and label.startswith("_"):
            label, parent = label[1:], self._tcp[parent]
        if parent not in {self._services, self._near} or label not in self._catalog.services:
            return None
        if not self._catalog.services[label].select(passing=True) and not self._catalog.may_deny(label):
            return None
        if kind not in _SERVICE_TYPES:
            return _NO_RECORDS
        records = self._kept.get((name, kind))
        if records is None:
            is_near = parent == self._near
            records = self._service_records(name, label, kind, is_near=is_near)
            if records.count:
                self._kept[name, kind] = records
                self._kept_keys.setdefault((label, is_near), []).append((name, kind))
        return records

    def _find_address(self, address: bytes, kind: int) -> RecordSet | None:
        hosts = self._catalog.by_address.get(address)
        if hosts is None:
            return None
        names = sorted(map(self._name_of, hosts)) if kind == dns.PTR else []
        return RecordSet([dns.encode_record(ASKED_NAME, dns.PTR, self._ttl, name) for name in names])

    def _name_of(self, host: Host) -> bytes:
        return dns.encode_label(host.label) + self._nodes

    # --- records ------------------------------------------------------------------------------------------------------

    def _node_records(self, host: Host, kind: int) -> RecordSet:
        if kind == _ADDRESS_TYPES[len(host.address)]:
            return RecordSet([dns.encode_record(ASKED_NAME, kind, self._ttl, host.address)])
        if kind == dns.TXT and self._shows_tags:
            tags = {f"{key}={value}".encode(errors="surrogateescape") for key, value in host.member.tags.items()}
            return RecordSet(
                [dns.encode_record(ASKED_NAME, kind, self._ttl, dns.encode_text(tag)) for tag in sorted(tags)]
            )
        return _NO_RECORDS

    def _service_records(self, name: bytes, service: str, kind: int, *, is_near: bool) -> RecordSet:
        passing = self._catalog.select(service, passing=True)
        listings = self._catalog.nearest_first(passing) if is_near else sorted(passing, key=attrgetter("order"))
        if kind == dns.SRV:
            if is_near:
                answers = [self._srv_record(one, min(rank, 0xFFFF)) for rank, one in enumerate(listings, 1)]
            else:
                answers = list_views(listings, "srv", self._srv_record)
            return RecordSet(answers, self._target_records(name, answers, listings))
        # Several agents can have one address, and a record must not be repeated.
        chosen = [one for one in listings if _ADDRESS_TYPES[len(one.host.address)] == kind][: 1 if is_near else None]
        tails = dict.fromkeys(list_views(chosen, "address", self._address_tail))
        return RecordSet([ASKED_NAME + tail for tail in tails], rotates=True)

    def _address_tail(self, listing: Listing) -> bytes:
        """Return the record with the address of an instance, without the name at its beginning."""
        address = listing.host.address
        return dns.encode_record(b"", _ADDRESS_TYPES[len(address)], self._ttl, address)

    def _target_records(self, asked: bytes, answers: list[bytes], listings: list[Listing]) -> list[bytes]:
        """Return the address of each SRV record's target. Its name points to that target, as far as pointers reach."""
        tails = list_views(listings, "address", self._address_tail)
        starts = accumulate(map(len, answers), initial=dns.HEADER_SIZE + len(asked) + 4 + _TARGET_OFFSET)
        return [
            (dns.encode_pointer(start) or answer[_TARGET_OFFSET:]) + tail
            for start, answer, tail in zip(starts, answers, tails, strict=False)
        ]

    def _srv_record(self, listing: Listing, priority: int = 1) -> bytes:
        data = _SRV.pack(priority, 1, listing.instance.port) + self._name_of(listing.host)
        return dns.encode_record(ASKED_NAME, dns.SRV, self._ttl, data)

    def _on_listing(self, service: str, _node: str, _listing: Listing | None) -> None:
        self._drop(service, is_near=False)
        self._drop(service, is_near=True)

    def _on_round_trips(self) -> None:
        for service in [service for service, is_near in self._kept_keys if is_near]:
            self._drop(service, is_near=True)

    def _drop(self, service: str, *, is_near: bool) -> None:
        for key in self._kept_keys.pop((service, is_near), ()):
            del self._kept[key]


def _read_reverse_name(name: bytes) -> bytes:
    """Return the address that a reverse name stands for, or nothing for any other name."""
    labels = []
    while name[0]:
        label, name = dns.split_label(name)
        labels.append(label)
    digits, suffix = labels[-3::-1], labels[-2:]
    try:
        if suffix == _IPV4_REVERSE and len(digits) == 4:
            address = bytes(map(int, digits))
            return address if digits == list(map(str, address)) else b""
        if suffix == _IPV6_REVERSE and len(digits) == 32:
            address = bytes.fromhex("".join(digits))
            return address if digits == list(address.hex()) else b""
    except ValueError:
        pass
    return b""
