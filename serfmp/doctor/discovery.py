"""Checks the agent's DNS and HTTP servers by querying them as a client would."""

from __future__ import annotations

import http.client
import ipaddress
import secrets
import socket
import struct
from collections.abc import Iterator
from functools import partial
from typing import Final

from serfmp.doctor.cluster import Subject, local_addresses
from serfmp.doctor.finding import Finding, Status
from serfmp.errors import system_error_text
from serfmp.system.sockets import unix_socket
from serfmp.text.addresses import split_host_port

ANSWER_S: Final = 2.0
"""Seconds to wait for the agent's DNS or HTTP server to respond."""

_SOA_IN: Final = struct.pack(">HH", 6, 1)
_SERVFAIL: Final = 2
_HEADER_SIZE: Final = 12

_NOT_JOINED: Final = "it returns {}, because the agent has not joined its cluster"
_SEE_JOINS: Final = "the seeds check shows why it cannot join; without seeds, this clears 30 s after startup"
_SEE_PROCESS: Final = "check this host's firewall, and the discovery process in serfmp top"


def diagnose_discovery(subject: Subject, rpc_address: str, token: str) -> Iterator[Finding]:
    """Check whether the agent's DNS and HTTP servers answer. Skip them if `rpc_address` is on another host."""
    settings = subject.settings or {}
    for name in ("dns", "http"):
        address = settings.get(f"{name}_addr")
        if address and not _is_here(rpc_address):
            seen = "the agent is running on another host"
            yield Finding(name, f"tried to query {address}", Status.SKIPPED, seen, "run serfmp doctor there")
        elif address:
            yield diagnose_dns(address, settings["dns_domain"]) if name == "dns" else diagnose_http(address, token)


def _is_here(rpc_address: str) -> bool:
    if rpc_address.startswith("unix:"):
        return True
    host = split_host_port(rpc_address.rpartition("//")[2])[0]
    try:
        return ipaddress.ip_address(host).is_loopback or host in local_addresses()
    except ValueError:
        return host in {"", "localhost", socket.gethostname()}


def diagnose_dns(address: str, domain: str) -> Finding:
    """Check whether the DNS server answers by UDP and TCP."""
    found = partial(Finding, "dns", f"queried {address} for the SOA record of {domain} over UDP and TCP")
    codes, errors = set(), []
    for transport, kind in (("UDP", socket.SOCK_DGRAM), ("TCP", socket.SOCK_STREAM)):
        try:
            codes.add(_ask_dns(address, domain, kind))
        except OSError as error:
            errors.append(f"{transport}: {_describe(error)}")
    if errors:
        return found(Status.ERROR, "; ".join(errors), _SEE_PROCESS)
    if _SERVFAIL in codes:
        return found(Status.WARNING, _NOT_JOINED.format("SERVFAIL"), _SEE_JOINS)
    if codes != {0}:
        return found(
            Status.ERROR, f"it returned error code {max(codes)}", "check which program is listening on this port"
        )
    return found(Status.OK, "it responds")


def _ask_dns(address: str, domain: str, kind: socket.SocketKind) -> int:
    """Query the domain's SOA record and return the response code. Raise `OSError` if no valid reply arrives."""
    name = b"".join(bytes([len(label)]) + label for label in domain.encode().split(b".")) + b"\0"
    question = secrets.token_bytes(2) + struct.pack(">5H", 0, 1, 0, 0, 0) + name + _SOA_IN
    length = struct.pack(">H", len(question)) if kind == socket.SOCK_STREAM else b""
    with _connect(address, kind) as connection:
        connection.sendall(length + question)
        answer = connection.recv(4096)[len(length) :]
    if len(answer) < _HEADER_SIZE or answer[:2] != question[:2]:
        raise OSError("the response is not a DNS message")
    return answer[3] & 0x0F


def diagnose_http(address: str, token: str) -> Finding:
    """Check whether the HTTP server answers."""
    found = partial(Finding, "http", f"requested /services from {address}")
    connection = http.client.HTTPConnection("localhost")
    headers = {"Authorization": b"Bearer " + token.encode(errors="surrogateescape")} if token else {}
    try:
        connection.sock = _connect(address, socket.SOCK_STREAM)
        connection.request("GET", "/services", headers=headers)
        status = connection.getresponse().status
    except PermissionError:
        return found(Status.SKIPPED, "this user lacks permission to connect", "run serfmp doctor as the agent's user")
    except ValueError:
        return found(Status.ERROR, "rpc_auth cannot be sent in a header", "choose a token without line breaks")
    except (OSError, http.client.HTTPException) as error:
        return found(Status.ERROR, _describe(error), _SEE_PROCESS)
    finally:
        connection.close()
    if status == http.HTTPStatus.SERVICE_UNAVAILABLE:
        return found(Status.WARNING, _NOT_JOINED.format("status 503"), _SEE_JOINS)
    if status == http.HTTPStatus.UNAUTHORIZED and not token:  # the control socket did not need a token
        return found(Status.OK, "it responds, and requires a token")
    if status != http.HTTPStatus.OK:
        return found(Status.ERROR, f"it returned status {status}", "check which program is listening on this port")
    return found(Status.OK, "it responds")


def _connect(address: str, kind: socket.SocketKind) -> socket.socket:
    """Return a socket that is connected to `IP:PORT` or `unix:PATH`. A wildcard address stands for loopback."""
    target: str | tuple[str, int]
    if address.startswith("unix:"):
        connection, target = unix_socket(kind), address.removeprefix("unix:")
    else:
        host, port = split_host_port(address)
        host = "127.0.0.1" if ipaddress.ip_address(host).is_unspecified else host
        connection, target = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind), (host, int(port))
    connection.settimeout(ANSWER_S)
    try:
        connection.connect(target)
    except OSError:
        connection.close()
        raise
    return connection


def _describe(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"timed out after {ANSWER_S:g} s"
    return system_error_text(error) if isinstance(error, OSError) and error.errno else str(error)
