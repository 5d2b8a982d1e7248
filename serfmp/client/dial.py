"""Connects to an agent: `host:port`, `tls://host:port` or `unix:///path`. TLS is added by `serfmp.client.tls`.

Errors have Serf's wording, because scripts depend on it.
"""

from __future__ import annotations

import _socket  # `socket` would add 6 % to `serfmp members`
from typing import Final

from serfmp.client.errors import ClientError, ConnectionLostError, ErrorKind, dial_error
from serfmp.client.waiting import raise_if_from_handler
from serfmp.errors import UserError
from serfmp.system.connections import network_error_text, prepare_to_connect
from serfmp.system.keepalive import keep_alive
from serfmp.text.addresses import TLS_SCHEME, for_lookup, port_number, split_host_port, unix_path
from serfmp.wire.address import join_host_port

DEFAULT_ADDRESS: Final = "127.0.0.1:7373"

DIAL_TIMEOUT_S: Final = 10.0
"""Timeout in seconds for connecting, and for sending a request."""

_OWN_HOST: Final = {"": "localhost", "0.0.0.0": "127.0.0.1", "::": "::1"}
"""The loopback address to use for each wildcard address. Windows cannot connect to a wildcard address."""

_WHILE_RESTARTING: Final = frozenset({ErrorKind.REFUSED, ErrorKind.NO_SOCKET, ErrorKind.HUNG_UP})


def dial(address: str) -> _socket.socket:
    """Connect, trying all addresses of the host. Raise `ConnectError` with the first failure."""
    failures = []
    for family, target, shown in _resolve(address):
        try:
            return _connect(family, target)
        except OSError as error:
            raise_if_from_handler(error)
            reason = "i/o timeout" if isinstance(error, TimeoutError) else f"connect: {network_error_text(error)}"
            failures.append(dial_error(f"{shown}: {reason}", _classify(error)))
    raise failures[0]


def is_not_listening(error: ClientError) -> bool:
    """Return whether a connection error could be caused by an agent restart, and is therefore worth retrying."""
    return isinstance(error, ConnectionLostError) or error.kind in _WHILE_RESTARTING


def is_local(address: str) -> bool:
    """Return whether an address is a unix socket, or names this host."""
    from serfmp.system.own_host import is_own_host  # it imports psutil

    try:
        if unix_path(address) is not None:
            return True
        host = split_host_port(address.removeprefix(TLS_SCHEME))[0]
    except UserError:
        return False
    return host in {*_OWN_HOST, "localhost"} or host.startswith("127.") or is_own_host(host)


def _classify(error: OSError) -> ErrorKind:
    # Not only "refused": a socket that stops listening resets the connections that it has not accepted yet.
    if isinstance(error, ConnectionError):
        return ErrorKind.REFUSED
    return ErrorKind.NO_SOCKET if isinstance(error, FileNotFoundError) else ErrorKind.UNREACHABLE


def _connect(family: int, target: str | tuple[object, ...]) -> _socket.socket:
    connection = _socket.socket(family, _socket.SOCK_STREAM)  # fails for IPv6 if the kernel does not have it
    try:
        if not isinstance(target, str):
            # Before connecting, because macOS refuses options once the agent has reset the connection.
            connection.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
            try:
                keep_alive(connection)
            except OSError as error:  # the connection works without it
                raise_if_from_handler(error)
            prepare_to_connect(connection.fileno(), str(target[0]))
        connection.settimeout(DIAL_TIMEOUT_S)
        connection.connect(target)
    except BaseException:
        connection.close()
        raise
    return connection


def _resolve(address: str) -> list[tuple[int, str | tuple[object, ...], str]]:
    """Resolve `address` to (family, socket address, display name) tuples, IPv4 first."""
    try:
        path = unix_path(address)
        if path is not None:
            family = getattr(_socket, "AF_UNIX", None)
            if family is None:
                raise dial_error(f"unix {path}: this system does not support unix sockets; use a host:port address")
            return [(family, path, f"unix {path}")]
        host, port_text = split_host_port(address.removeprefix(TLS_SCHEME))
        port = port_number(port_text)
    except UserError as error:
        raise dial_error(f"tcp: {error}") from error
    try:
        found = _socket.getaddrinfo(for_lookup(_OWN_HOST.get(host, host)), port, type=_socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise_if_from_handler(error)
        raise dial_error(f"tcp: lookup {host}: no such host") from error
    found.sort(key=lambda entry: entry[0] != _socket.AF_INET)
    return [
        (family, target, f"tcp {join_host_port(host if host in _OWN_HOST else str(target[0]), port)}")
        for family, _, _, _, target in found
    ]
