"""Checks the addresses in settings, and resolves host names. Errors have Serf's wording."""

from __future__ import annotations

import errno
import functools
import importlib.util
import ipaddress
import re
import socket
from collections.abc import Callable
from typing import Final

from serfmp.config.declarations import SettingError, setting_errors
from serfmp.config.interfaces import ANY_HOSTS, has_address
from serfmp.config.settings import DEFAULT_PORT
from serfmp.errors import CausedError, RootCause, UserError, missing_package
from serfmp.model.error_texts import NO_SUCH_HOST
from serfmp.text.addresses import MissingPortError, for_lookup, port_number, split_host_port
from serfmp.wire.address import from_text, join_host_port, to_text

_HOST: Final = re.compile(r"([\w-]{1,63}\.)*[\w-]{0,63}|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*(%\S+)?")
"""Matches a possible host name, an IP address, or the empty string."""

_FIRST_USER_PORT: Final = 1024
"""If an unbracketed IPv6 address ends in a number at least this large, that number is probably a port."""


class NoNameServerError(CausedError):
    """A lookup timed out, or the name servers reported their own failure. The name may still exist."""

    def __init__(self, host: str) -> None:
        super().__init__(f"{NO_SUCH_HOST.format(host)} (no name server responded)", RootCause.MISSING)


def require_dns() -> None:
    """Raise `UserError` if dnspython, which is needed to resolve DNS SRV records, is not installed."""
    if importlib.util.find_spec("dns") is None:
        raise UserError(f"cannot resolve 'srv:' addresses: {missing_package('dnspython')}")


def look_up(host: str, port: int) -> list[str]:
    """Resolve a host name to IP addresses. Raise OSError or UnicodeError if the lookup fails."""
    found = socket.getaddrinfo(for_lookup(host), port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


def resolve_all(host: str) -> list[str]:
    """Resolve a host to IP addresses, IPv4 first. Raise `UserError` on failure. May block for a long time."""
    try:
        found = socket.getaddrinfo(for_lookup(host), None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        if isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN:
            raise NoNameServerError(host) from None
        raise CausedError(NO_SUCH_HOST.format(host), RootCause.MISSING) from None
    return [str(entry[4][0]) for entry in sorted(found, key=lambda entry: entry[0] != socket.AF_INET)]


@functools.lru_cache(maxsize=64)
def resolve_host(host: str) -> str:
    """Return the first result of `resolve_all`. It is cached, so that a reload does not wait for name servers."""
    return resolve_all(host)[0]


def is_bare_ipv6(text: str) -> bool:
    """Return whether a string is an IPv6 address without brackets, as `$(POD_IP)` is in Kubernetes."""
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def reject_ambiguous(key: str, text: str, usual_port: int) -> None:
    """Raise `SettingError` if `text` is an unbracketed IPv6 address plus `:usual_port`.

    The port would be read as part of the address.
    """
    host, _, last = text.rpartition(":")
    if usual_port and last == str(usual_port) and is_bare_ipv6(text) and is_bare_ipv6(host):
        raise SettingError(key, f"Invalid {key.removesuffix('_addr')} address: {_describe_ambiguous(text)}")


def check_advertised_ipv6(text: str, warn: Callable[[str], None]) -> None:
    """Raise `SettingError` or warn if the address to advertise may be an unbracketed IPv6 address plus a port.

    Unlike a bind address, it need not belong to this host, so nothing else would reveal the mistake.
    """
    host, _, last = text.rpartition(":")
    if not (last.isdecimal() and is_bare_ipv6(text) and is_bare_ipv6(host)) or has_address(from_text(text)):
        return
    if int(last) >= _FIRST_USER_PORT and has_address(from_text(host)):
        raise SettingError("advertise", f"Invalid advertise address: {_describe_ambiguous(text)}")
    # Behind NAT, the host has neither address, and both readings are possible.
    warn(f"==> Warning: advertise is read as an address without a port, but {_describe_ambiguous(text)}")


def _describe_ambiguous(text: str) -> str:
    host, _, last = text.rpartition(":")
    return f"{text} is ambiguous; use [{host}]:{last} if {last} is the port, or else [{text}]"


def parse_address(key: str, text: str, default_port: int) -> tuple[str, int]:
    """Resolve `host[:port]` to an IP address and port. Raise `SettingError` for `key` if invalid."""
    reject_ambiguous(key, text, default_port)
    with setting_errors(key, f"Invalid {key.removesuffix('_addr')} address: "):
        try:
            host, port_text = split_host_port(f"[{text}]" if is_bare_ipv6(text) else text)
            port = port_number(port_text)
        except MissingPortError:
            host, port = text.removeprefix("[").removesuffix("]"), default_port
        return (resolve_host(host) if host else ANY_HOSTS[0]), port


def require_host_address(key: str, host: str) -> None:
    """Raise `SettingError` for a wildcard, multicast or broadcast address, which must not be advertised."""
    address = ipaddress.ip_address(to_text(from_text(host)))
    if address.is_unspecified:
        kind = "not a host address"
    elif address.is_multicast:
        kind = "a multicast address"
    elif address.version == 4 and _is_broadcast(str(address)):
        kind = "a broadcast address"
    else:
        return
    text = f"Invalid {key} address: {host} is {kind}; set the address at which other members reach this host"
    raise SettingError(key, text)


def _is_broadcast(host: str) -> bool:
    """Return whether `host` is the global broadcast address, or a local network's. No packet is sent."""
    if host == "255.255.255.255":
        return True
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        if sock.connect_ex((host, DEFAULT_PORT)) not in {errno.EACCES, getattr(errno, "WSAEACCES", errno.EACCES)}:
            return False
        # A route that prohibits the address gives the same error, but it does so with this option, too.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        return sock.connect_ex((host, DEFAULT_PORT)) == 0


def is_exposed(address: str) -> bool:
    """Return whether this RPC address is a non-loopback TCP address, which other hosts may be able to reach."""
    if address.startswith("unix:"):
        return False
    try:
        host = split_host_port(address)[0]
        return not ipaddress.ip_address(resolve_host(host) if host else ANY_HOSTS[0]).is_loopback
    except (UserError, ValueError):
        return False  # binding it fails with an error


def metrics_address(text: str) -> str:
    """Return `host:port` or `unix:/path`, with the host resolved. Raise `SettingError` if `text` is invalid."""
    path = text.removeprefix("unix:")
    if not text or path.startswith("/"):
        return f"unix:{path}" if text else ""
    with setting_errors("metrics_addr", "Invalid metrics address: "):
        host, port_text = split_host_port(text)
        port = port_number(port_text)
        return join_host_port(resolve_host(host) if host else ANY_HOSTS[0], port)


def sink_address(text: str, server: str) -> str:
    """Return the `host:port` of a statsd or statsite server. Raise `SettingError` if `text` is malformed.

    A name is not resolved here, so the agent can start while the server is unavailable. An empty host means the local
    host, as in Serf.
    """
    if not text:
        return ""
    with setting_errors(f"{server}_addr", f"Failed to start {server} sink. Got: "):
        host, port_text = split_host_port(text)
        if not _HOST.fullmatch(host):
            raise UserError(NO_SUCH_HOST.format(host))
        return join_host_port(host or "127.0.0.1", port_number(port_text))
