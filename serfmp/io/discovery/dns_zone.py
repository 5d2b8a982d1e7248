"""Answers DNS questions about the services and nodes of the catalog.

    NAME.service.DOMAIN, _NAME._tcp.service.DOMAIN     the passing instances
    NAME.near.DOMAIN, _NAME._tcp.near.DOMAIN           the same by distance
    LABEL.node.DOMAIN, and reverse names               members that are alive

The records of a service are kept encoded, by name and type, until the service changes. They refer to the asked name by
a pointer, so an answer is the header, the question as it was sent, and as many of these records as fit.

An answer that is *cut*, because not all instances fit, always has the same ones. With a random subset, haproxy would
replace servers at each query. dnsmasq and haproxy discard addresses that come with the flag TC, so cut addresses
lack it. RFC 2181, section 9, would require the flag, but some instances serve a client better than none.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Annotated, Final

from serfmp.bound import Bound
from serfmp.io.discovery import dns_messages as dns
from serfmp.io.discovery.catalog import Catalog
from serfmp.io.discovery.dns_messages import ASKED_NAME, AUTHORITATIVE, ECHOED, HEADER, RESPONSE, DnsQuestion
from serfmp.io.discovery.listings import CatalogNode, InstanceKey, Listing
from serfmp.services.answers import may_deny

NETWORK_SIZE: Final[Annotated[int, Bound("the answer is cut", "serfmp.dns.truncated")]] = 1232
"""Maximum bytes of a DNS answer over UDP to another host. Networks lose the fragments of longer ones."""

LOOPBACK_SIZE: Final[Annotated[int, Bound("the answer is cut", "serfmp.dns.truncated")]] = 32768
"""Maximum bytes of a DNS answer over UDP to a client on loopback. They hold 200 instances with the longest labels."""

STREAM_SIZE: Final[Annotated[int, Bound("the answer is cut", "serfmp.dns.truncated")]] = 65535
"""Maximum bytes of a DNS answer over TCP."""

_ADDRESS_TYPES: Final = {4: dns.A, 16: dns.AAAA}
"""Types of records by the length of their address."""
_SERVICE_TYPES: Final = {dns.A: "A", dns.AAAA: "AAAA", dns.SRV: "SRV"}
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
    """The encoded answers to one question, and their additional records. `service` is empty for other names."""

    __slots__ = ("_data", "_ends", "_rotates", "_turn", "count", "service", "size")

    def __init__(
        self, answers: Sequence[bytes], extras: Sequence[bytes] = (), *, rotates: bool = False, service: str = ""
    ) -> None:
        # Answers go first: a client can ask for a missing address, but not for a missing instance.
        records = [*answers, *extras]
        self._data = b"".join(records)
        self._ends = list(accumulate(map(len, records), initial=0))
        self._rotates = rotates
        self._turn = -1
        self.count = len(answers)
        self.service = service
        self.size = self._ends[self.count]
        """Bytes of all answers, without additional records."""

    def fit(self, room: int) -> tuple[int, int, bytes]:
        """Return the numbers of answers and of additional records that fit into `room` bytes, and these bytes."""
        fitting = bisect_right(self._ends, room) - 1
        end = self._ends[fitting]
        if self._rotates and fitting:
            self._turn += 1
            start = self._ends[self._turn % fitting]
            return fitting, 0, self._data[start:end] + self._data[:start]
        if fitting < self.count:
            return fitting, 0, self._data[:end]
        return self.count, fitting - self.count, self._data[:end]


_NO_RECORDS: Final = RecordSet(())


class Zone:
    """The names of one domain.

    `shows_tags` turns on TXT records, and `truncates` the flag TC in cut SRV answers. `warn(text)` logs a line.
    """

    def __init__(
        self,
        catalog: Catalog,
        counters: Counter[str],
        domain: str,
        ttl: int,
        *,
        shows_tags: bool,
        truncates: bool = True,
        warn: Callable[[str], None] = lambda _text: None,
    ) -> None:
        self._catalog = catalog
        self._counters = counters
        self._ttl = ttl
        self._shows_tags = shows_tags
        self._truncates = truncates
        self._warn = warn
        self._logged_cuts: defaultdict[str, set[int]] = defaultdict(set)
        """For services of the catalog: the types for which a cut answer has been logged."""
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
        if question.size < limit != STREAM_SIZE:
            limit = question.size or dns.PLAIN_SIZE
        count, extras, body = records.fit(limit - dns.HEADER_SIZE - len(question.section) - len(opt))
        flags = question.flags & ECHOED | RESPONSE | AUTHORITATIVE
        if count < records.count:
            self._counters["serfmp.dns.truncated"] += 1
            wants_flag = question.type == dns.SRV and self._truncates and limit != STREAM_SIZE
            if wants_flag or not count or not records.service:
                flags |= dns.TRUNCATED
            if records.service and question.type not in self._logged_cuts[records.service]:
                self._log_cut(question, records, count, limit, has_flag=wants_flag)
        if opt:
            extras += 1
        return HEADER.pack(question.id, flags, 1, count, 0, extras) + question.section + body + opt

    def _log_cut(self, question: DnsQuestion, records: RecordSet, count: int, limit: int, *, has_flag: bool) -> None:
        self._logged_cuts[records.service].add(question.type)
        needed = dns.HEADER_SIZE + len(question.section) + records.size + len(_OPT[0])
        if needed > STREAM_SIZE:
            remedy = "use the HTTP API or serfmp render"
        elif needed > LOOPBACK_SIZE:
            remedy = "ask over TCP"
        else:
            remedy = (
                f"ask over TCP, or on loopback with an EDNS size of {LOOPBACK_SIZE} "
                "(haproxy: accepted_payload_size; dnsmasq: edns-packet-max)"
            )
        text = (
            f"A DNS answer for the service {records.service} was cut to {count} of {records.count} "
            f"{_SERVICE_TYPES[question.type]} records: it needs {needed} bytes, and the limit for this client is "
            f"{limit}. To get all instances, {remedy}"
        )
        if has_flag:
            text += ". If a client gets none, as haproxy does behind dnsmasq, set dns_truncate = false"
        self._warn(text)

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
        if not self._catalog.services[label].select(usable=True) and not self._catalog.may_deny(label):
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

    def _name_of(self, host: CatalogNode) -> bytes:
        return dns.encode_label(host.label) + self._nodes

    # --- records ------------------------------------------------------------------------------------------------------

    def _node_records(self, host: CatalogNode, kind: int) -> RecordSet:
        if kind == _ADDRESS_TYPES[len(host.address)]:
            return RecordSet([dns.encode_record(ASKED_NAME, kind, self._ttl, host.address)])
        if kind == dns.TXT and self._shows_tags:
            tags = {f"{key}={value}".encode(errors="surrogateescape") for key, value in host.member.tags.items()}
            return RecordSet(
                [dns.encode_record(ASKED_NAME, kind, self._ttl, dns.encode_text(tag)) for tag in sorted(tags)]
            )
        return _NO_RECORDS

    def _service_records(self, name: bytes, service: str, kind: int, *, is_near: bool) -> RecordSet:
        passing = self._catalog.select(service, usable=True)
        listings = self._catalog.nearest_first(passing) if is_near else sorted(passing, key=attrgetter("order"))
        if kind == dns.SRV:
            if is_near:
                answers = [self._srv_record(one, min(rank, 0xFFFF)) for rank, one in enumerate(listings, 1)]
            else:
                answers = list(map(self._srv_record, listings))
            return RecordSet(answers, self._target_records(name, answers, listings), service=service)
        # Several agents can have one address, and a record must not be repeated.
        chosen = [one for one in listings if _ADDRESS_TYPES[len(one.host.address)] == kind][: 1 if is_near else None]
        tails = dict.fromkeys(map(self._address_tail, chosen))
        return RecordSet([ASKED_NAME + tail for tail in tails], rotates=True, service=service)

    def _address_tail(self, listing: Listing) -> bytes:
        """Return the record with the address of an instance, without the name at its beginning."""
        address = listing.host.address
        return dns.encode_record(b"", _ADDRESS_TYPES[len(address)], self._ttl, address)

    def _target_records(self, asked: bytes, answers: list[bytes], listings: list[Listing]) -> list[bytes]:
        """Return the address of each SRV record's target. Its name points to that target, as far as pointers reach."""
        tails = map(self._address_tail, listings)
        starts = accumulate(map(len, answers), initial=dns.HEADER_SIZE + len(asked) + 4 + _TARGET_OFFSET)
        return [
            (dns.encode_pointer(start) or answer[_TARGET_OFFSET:]) + tail
            for start, answer, tail in zip(starts, answers, tails, strict=False)
        ]

    def _srv_record(self, listing: Listing, priority: int = 1) -> bytes:
        data = _SRV.pack(priority, 1, listing.port) + self._name_of(listing.host)
        return dns.encode_record(ASKED_NAME, dns.SRV, self._ttl, data)

    def _on_listing(self, key: InstanceKey, _listing: Listing | None) -> None:
        service, _, _ = key
        if service not in self._catalog.services:
            self._logged_cuts.pop(service, None)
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
