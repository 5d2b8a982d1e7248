"""Resolves DNS SRV records (`srv:NAME`) to the hosts and ports of a cluster. Calls may block for a long time.

The system resolver cannot look up SRV records, so dnspython asks the name servers.

With `srv:NAME@SERVER`, the targets may be known only to SERVER. Their addresses are looked up in the response's
additional section (RFC 2782), then at SERVER, and finally with the system resolver. Without `@SERVER`, the system
resolver is tried first, so that `/etc/hosts` can override a target.
"""

from __future__ import annotations

import ipaddress
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import dns.exception
import dns.name
from dns.name import Name
from dns.rdataclass import IN
from dns.rdatatype import AAAA, A
from dns.resolver import Answer, Resolver

from serfmp.config.addresses import look_up, resolve_all
from serfmp.errors import UserError
from serfmp.system.sockets import HOSTS_FILE
from serfmp.wire.address import SRV_SCHEME, join_host_port

DNS_TIMEOUT: Final = 5.0
"""Timeout in seconds for each of two phases: the SRV query, and resolving all its targets."""

DNS_PORT: Final = 53


def resolve_services(text: str) -> list[str]:
    """Return the `address:port` of each target of the service records `srv:NAME[@SERVER[:PORT]]`.

    They are in the order of priority and weight. Raise `UserError` if there are none.
    """
    name, _, server = text.removeprefix(SRV_SCHEME).partition("@")
    try:
        resolver = Resolver(configure=not server)
        if server:
            host, port = parse_server(server)
            resolver.nameservers, resolver.port = resolve_all(host), port
        resolver.lifetime = DNS_TIMEOUT
        answer = resolver.resolve(name, "SRV", search=not server)
    except (dns.exception.DNSException, OSError, ValueError, UserError) as error:
        raise UserError(f"lookup {text}: {' '.join(str(error).split()) or type(error).__name__}") from None
    found: list[str] = []
    deadline = time.monotonic() + DNS_TIMEOUT
    for record in sorted(answer, key=lambda record: (record.priority, -record.weight)):
        target = record.target
        if target == dns.name.root:  # the service is not offered
            continue
        if server and not _is_ip_address(target):
            addresses = _attached(answer, target) or _ask_server(resolver, target, deadline) or _ask_host(target)
        else:
            addresses = _ask_host(target) or _attached(answer, target)
        found += [join_host_port(address, record.port) for address in addresses]
    if not found:
        raise UserError(f"lookup {text}: none of the SRV targets has an address")
    return list(dict.fromkeys(found))


def parse_server(text: str) -> tuple[str, int]:
    """Return host and port of a name server. Brackets are needed only around an IPv6 address with a port."""
    host, colon, number = text.rpartition(":")
    if colon and not number.endswith("]") and (host.endswith("]") or ":" not in host):
        if not 0 < int(number) <= 0xFFFF:
            raise UserError(f"address {text}: invalid port")
        return host.strip("[]"), int(number)
    return text.strip("[]"), DNS_PORT


def _attached(answer: Answer, target: Name) -> list[str]:
    """Return the addresses of a target in the additional section of the answer."""
    return [
        record.address
        for kind in (A, AAAA)
        for record in answer.response.get_rrset(answer.response.additional, target, IN, kind) or ()
    ]


def _ask_server(resolver: Resolver, target: Name, deadline: float) -> list[str]:
    """Query the name server for a target's addresses, giving up at the monotonic time `deadline`."""
    found: list[str] = []
    for kind in ("A", "AAAA"):
        with suppress(dns.exception.DNSException, OSError):
            found += [record.address for record in resolver.resolve(target, kind, lifetime=deadline - time.monotonic())]
    return found


def _ask_host(target: Name) -> list[str]:
    """Resolve an SRV target with the system resolver.

    The trailing dot is kept, so that search domains cannot lead to another host. It is stripped from IP addresses and
    hosts file entries, which would not resolve otherwise.
    """
    is_local = _is_ip_address(target) or _is_in_hosts_file(target.to_text(omit_final_dot=True))
    try:
        return look_up(target.to_text(omit_final_dot=is_local), 0)
    except (OSError, UnicodeError):
        return []


def _is_ip_address(target: Name) -> bool:
    try:
        ipaddress.ip_address(target.to_text(omit_final_dot=True))
    except ValueError:
        return False
    return True


def _is_in_hosts_file(host: str) -> bool:
    with suppress(OSError), Path(HOSTS_FILE).open(errors="replace") as lines:
        return any(host.lower() in line.partition("#")[0].lower().split()[1:] for line in lines)
    return False
