"""The DNS messages of multicast discovery, as Serf's agent writes and reads them. No sockets, no clock.

A question asks for the PTR records of the service `_serf_NAME._tcp.local.`. An answer describes one agent (a service
*instance*) with PTR, SRV, address and TXT records. Serf needs all four.

The service name is case-sensitive, as in Serf. Nothing depends on the name of an instance, because
members learn the names of nodes by gossip. Any bytes can be passed in: what cannot be read is ignored.
"""

from __future__ import annotations

import hashlib
import ipaddress
import os
from typing import Final

import dns.flags
import dns.message
import dns.rdatatype
import dns.rrset
from dns.name import Name
from dns.rdataclass import IN
from dns.rdtypes.ANY.PTR import PTR
from dns.rdtypes.ANY.TXT import TXT
from dns.rdtypes.IN.A import A
from dns.rdtypes.IN.AAAA import AAAA
from dns.rdtypes.IN.SRV import SRV

from serfmp.wire.address import join_host_port

TTL: Final = 120
"""Seconds for which a record may be cached."""

_LABEL: Final = 63  # Maximum length in bytes of one label of a DNS name (RFC 1035, section 2.3.4).
_NAME: Final = 255  # Maximum length in bytes of a DNS name, including the length byte of each label.
_STRING: Final = 255
"""Maximum length in bytes of a string in a DNS TXT record (RFC 1035, section 3.3)."""

_DIGEST: Final = 16
"""Length in hex digits of the hash that replaces a name that is not valid in DNS."""

_HEADER: Final = 12
_IS_ANSWER: Final = 0x80  # The bit in the DNS header's third byte that marks a response.
_KIND: Final = 0xF8
"""Mask for the query/response bit and the opcode in the DNS header's third byte. Both are 0 in a standard query."""

_ALL_SERVICES: Final = Name((b"_services", b"_dns-sd", b"_udp", b"local", b""))
"""The name that DNS-SD browsers query to list all service types (RFC 6763, section 9)."""


class Service:
    """Builds and parses the mDNS messages of a cluster's service. `host` is this agent's IP address."""

    def __init__(self, cluster: str, node: str, host: str, port: int) -> None:
        suffix = (b"_tcp", b"local", b"")
        room = _NAME - len(Name(suffix).to_digestable()) - 1
        self.name = Name((*_labels(f"_serf_{cluster}", room - _DIGEST - 1), *suffix))
        # Libraries that follow RFC 6763 refuse an instance that is longer than one label.
        room = min(_LABEL, _NAME - len(self.name.to_digestable()) - 1)
        instance = Name((*_labels(node, room), *self.name.labels))
        text = os.fsencode(f"Serf '{cluster}' cluster")[:_STRING]
        # The address belongs to the instance. Under the name of the host, it would compete with the host's responder.
        own = [
            dns.rrset.from_text(instance, TTL, IN, "SRV", f"10 1 {port} {instance}"),
            dns.rrset.from_text(instance, TTL, IN, "AAAA" if ":" in host else "A", host),
            dns.rrset.from_rdata(instance, TTL, TXT(IN, dns.rdatatype.TXT, [text])),
        ]
        self._records = {
            self.name.labels: [dns.rrset.from_text(self.name, TTL, IN, "PTR", str(instance)), *own],
            instance.labels: own,
            _ALL_SERVICES.labels: [dns.rrset.from_text(_ALL_SERVICES, TTL, IN, "PTR", str(self.name))],
        }
        """The DNS records to answer with, keyed by the labels of the queried name."""

    def question(self) -> bytes:
        """Return the encoded mDNS query that asks for the cluster's agents."""
        return dns.message.make_query(self.name, dns.rdatatype.PTR, flags=0).to_wire()

    def answer(self, packet: bytes, *, repeat_question: bool) -> bytes:
        """Return the answer to a packet; empty unless it is a question that concerns this agent.

        Askers that do not send from port 5353 expect their ID and question to be repeated (RFC 6762, 6.7).
        """
        if len(packet) < _HEADER or packet[2] & _KIND:
            return b""
        query = dns.message.from_wire(packet, question_only=True, continue_on_error=True)
        answer = dns.message.Message(query.id if repeat_question else 0)
        answer.flags = dns.flags.QR | dns.flags.AA
        for question in query.question:
            records = self._records.get(question.name.labels, [])
            if not answer.answer and any(question.rdtype in {dns.rdatatype.ANY, record.rdtype} for record in records):
                answer.question, answer.answer = [question] if repeat_question else [], records
        return answer.to_wire() if answer.answer else b""

    def read_addresses(self, packet: bytes) -> list[str]:
        """Parse an mDNS answer, and return the `address:port` of each agent in this cluster."""
        if len(packet) < _HEADER or packet[2] & _KIND != _IS_ANSWER:
            return []
        # Responders add records that dnspython refuses, such as NSEC with a compressed name.
        message = dns.message.from_wire(packet, one_rr_per_rrset=True, continue_on_error=True)
        instances: set[Name] = set()
        services: dict[Name, SRV] = {}
        hosts: dict[Name, str] = {}
        for found in (*message.answer, *message.additional):
            for record in found if found.ttl else ():
                if isinstance(record, PTR) and found.name.labels == self.name.labels:
                    instances.add(record.target)
                elif isinstance(record, SRV) and record.port:
                    services[found.name] = record
                elif isinstance(record, A | AAAA) and _is_host(record.address):
                    hosts.setdefault(found.name, record.address)
        return [
            join_host_port(hosts[service.target], service.port)
            for instance, service in services.items()
            if instance in instances and service.target in hosts
        ]


def _labels(text: str, room: int) -> list[bytes]:
    """Split a name into DNS labels. If it is invalid or exceeds `room` bytes, return its hash as the only label."""
    data = os.fsencode(text)
    labels = data.split(b".")
    if len(data) <= room and text.isprintable() and all(0 < len(label) <= _LABEL for label in labels):
        return labels
    return [hashlib.sha256(data).hexdigest()[:_DIGEST].encode()]


def _is_host(text: str) -> bool:
    address = ipaddress.ip_address(text)
    return not (address.is_unspecified or address.is_multicast)
