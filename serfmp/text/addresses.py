"""Addresses as text: `host:port`, `unix:///path`, and `tls://host:port` for clients of the RPC server.

An IPv6 address has brackets before a port. A port can be a service name, such as `http`. Errors use Go's wording, as in
Serf, because scripts match on it.
"""

from __future__ import annotations

import _socket
from typing import Final

from serfmp.errors import UserError

TLS_SCHEME: Final = "tls://"
"""Prefix of an RPC address to which clients connect with TLS."""

CONTROL_SOCKET: Final = "/run/serfmp/control"
"""The `control_socket` path that clients try by default."""

_LONGEST_LABEL: Final = 63
_LONGEST_PORT: Final = 1000
"""Maximum number of digits in a port, including leading zeros."""


class MissingPortError(UserError):
    """The address has no port. Callers with a default port can add it."""


def split_host_port(text: str) -> tuple[str, str]:
    """Return host, without brackets, and port. Raise `MissingPortError` if only the port is missing."""
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket:
            raise UserError(f"address {text}: missing ']' in address")
        if not rest:
            raise MissingPortError(f"address {text}: missing port in address")
        if not rest.startswith(":"):
            raise UserError(f"address {text}: missing port in address")
        port = rest[1:]
        if ":" in port:
            raise UserError(f"address {text}: too many colons in address")
    else:
        host, colon, port = text.rpartition(":")
        if not colon:
            raise MissingPortError(f"address {text}: missing port in address" if text else "missing address")
        if ":" in host:
            raise UserError(f"address {text}: too many colons in address")
    for bracket in "[]":
        if bracket in host + port:
            raise UserError(f"address {text}: unexpected '{bracket}' in address")
    return host, port


def for_lookup(host: str) -> bytes | str:
    """Return a host for `getaddrinfo`, as bytes if possible: a `str` makes Python import its IDNA tables.

    A name with an empty or oversized label stays a `str`, so `getaddrinfo` raises UnicodeError without querying DNS.
    """
    labels = host.removesuffix(".").split(".") if host else ()
    return host.encode() if host.isascii() and all(0 < len(label) <= _LONGEST_LABEL for label in labels) else host


def port_number(text: str) -> int:
    """Parse a TCP port such as "80" or "http"; "" gives 0. Raise `UserError` if it is unknown or out of range."""
    digits = text[1:] if text.startswith(("-", "+")) else text
    if not digits.isascii() or not digits.isdecimal():
        if not text:
            return 0
        try:
            return _socket.getservbyname(text, "tcp")
        except (OSError, ValueError):  # the latter for a NUL, and for bytes that are not UTF-8
            raise UserError(f"address tcp/{text}: unknown port") from None
    # `int` raises its own error for thousands of digits.
    if len(digits) > _LONGEST_PORT or not 0 <= int(text) <= 65535:
        raise UserError(f"address {text}: invalid port")
    return int(text)


def unix_path(address: str) -> str | None:
    """Return the path of `unix:///path`, or None for any other address. Raise `UserError` for a relative path."""
    if not address.startswith("unix:"):
        return None
    path = address.removeprefix("unix://")
    if not path.startswith("/") or "\0" in path:
        raise UserError(f"address {address}: a unix socket requires an absolute path, as in unix:///path")
    return path
