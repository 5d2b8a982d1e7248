"""TLS support for `Client` and `AsyncClient`: settings, connection setup and readable error messages.

Clients require TLS 1.2 or later, and always verify the agent's certificate and host name. Verification works the same
on every Python version: an intermediate CA can be trusted without its root, and a CA needs no extensions beyond those
that `openssl req -x509` writes.

With TLS 1.3, an agent rejects a client's certificate only after the handshake. So a connection that closes before any
data arrives is reported as a failure to connect. Errors name the flag or setting that solves the problem.
"""

from __future__ import annotations

import socket
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from serfmp.client.dial import DIAL_TIMEOUT_S, dial
from serfmp.client.errors import ClientError, ConnectError, ConnectionLostError, ErrorKind, dial_error
from serfmp.client.waiting import raise_if_from_handler
from serfmp.errors import UserError, system_error_text
from serfmp.text.addresses import TLS_SCHEME, split_host_port

_NO_TLS: Final = (
    "the agent does not seem to use TLS: omit -rpc-tls, or set rpc_tls_cert for the agent (if it already uses TLS, "
    "it may have too many clients)"
)
_NEEDS_CERTIFICATE: Final = "the agent requires a client certificate: set -rpc-tls-cert and -rpc-tls-key"
_UNKNOWN_AUTHORITY: Final = "the agent does not trust the CA that signed the certificate in -rpc-tls-cert"
_REFUSED: Final = "the agent rejected the certificate in -rpc-tls-cert; see the agent's log"
_ALERTS: Final = (
    ("CERTIFICATE_REQUIRED", _NEEDS_CERTIFICATE),
    ("ALERT_HANDSHAKE_FAILURE", f"the TLS handshake was rejected, possibly because {_NEEDS_CERTIFICATE}"),
    ("ALERT_UNKNOWN_CA", _UNKNOWN_AUTHORITY),
    ("CERTIFICATE_EXPIRED", "the certificate in -rpc-tls-cert has expired: renew it"),
    ("ALERT_UNSUPPORTED_CERTIFICATE", "the certificate in -rpc-tls-cert is not valid for client authentication"),
    ("ALERT_DECRYPT_ERROR", _UNKNOWN_AUTHORITY),
    ("ALERT_BAD_CERTIFICATE", _REFUSED),
    ("CERTIFICATE_UNKNOWN", _REFUSED),
    (
        "ALERT_PROTOCOL_VERSION",
        "the agent and this client have no TLS version in common (the client requires 1.2 or later)",
    ),
    ("WRONG_VERSION_NUMBER", _NO_TLS),
)
"""Substrings of OpenSSL error reasons, most specific first, with their explanations."""

# OpenSSL's X509_V_ERR_… codes
_EXPIRED: Final = 10
_NOT_YET_VALID: Final = 9
_UNTRUSTED: Final = frozenset({2, 7, 18, 19, 20, 21})
_OTHER_NAME: Final = frozenset({62, 64})


@dataclass(frozen=True, slots=True)
class Tls:
    """TLS settings of a client. All files are in PEM format."""

    ca: str = ""
    """File with the CA certificates for verifying the agent; empty to use the system's."""
    cert: str = ""
    """File with the client's certificate, for agents that require one."""
    key: str = ""
    """File with the client's private key; empty if the key is in `cert`."""
    server_name: str = ""
    """The name or IP address expected in the agent's certificate. Defaults to the host being connected to."""


TlsSettings: TypeAlias = Tls | ssl.SSLContext
"""What the clients accept as `tls`."""


def _make_context(tls: Tls) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=tls.ca or None)
    except OSError as error:
        raise ConnectError(_explain_file("CA certificate", tls.ca, error)) from None
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Python 3.13 added VERIFY_X509_STRICT and VERIFY_X509_PARTIAL_CHAIN to the defaults.
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    if not tls.cert:
        if tls.key:
            raise ConnectError(f"tls: -rpc-tls-key '{_show(tls.key)}' requires -rpc-tls-cert")
        return context
    for path in filter(None, (tls.cert, tls.key)):
        try:
            Path(path).open("rb").close()
        except OSError as error:
            raise ConnectError(_explain_file("client certificate", path, error)) from None
    try:
        context.load_cert_chain(tls.cert, tls.key or None, password=_refuse_passphrase)
    except OSError as error:
        shown = f"{tls.cert}' with the key '{tls.key or tls.cert}"
        raise ConnectError(_explain_file("client certificate", shown, error)) from None
    return context


def _refuse_passphrase() -> str:
    raise ConnectError(
        "tls: the client's private key has a passphrase; save it without one, in a file that only you can read: "
        "openssl pkey -in KEY -out NEW"
    )


def _explain_file(what: str, path: str, error: OSError) -> str:
    if isinstance(error, ssl.SSLError):
        if error.reason == "KEY_VALUES_MISMATCH":
            return f"tls: the {what} '{path}' cannot be used: the private key does not match it"
        return f"tls: the {what} '{path}' cannot be used: it is not a complete PEM file"
    return f"tls: the {what} '{_show(path)}': {system_error_text(error)}"


def _show(path: str) -> str:
    from serfmp.text.redaction import redact_path

    return redact_path(path)


def prepare(address: str, tls: Tls | ssl.SSLContext) -> tuple[ssl.SSLContext, str]:
    """Return the SSL context and the expected server name. Raise `ConnectError` if the settings are invalid."""
    try:
        given = tls.server_name if isinstance(tls, Tls) else ""
        name = given or split_host_port(address.removeprefix(TLS_SCHEME))[0] or "localhost"
        if name.startswith("."):
            raise _connect_error(address, f"'{name}' is not a host name: it begins with a dot")
        name.encode("idna")
    except UnicodeError as error:
        raise _connect_error(address, f"invalid host name: {error}") from None
    except UserError as error:
        raise dial_error(f"tls: {error}") from None
    return _make_context(tls) if isinstance(tls, Tls) else tls, name


def dial_socket(address: str) -> socket.socket:
    """Connect like `dial`, without TLS, but return a full `socket.socket`, which TLS and asyncio need."""
    bare = dial(address)
    connection = socket.socket(bare.family, bare.type, bare.proto, bare.detach())
    connection.settimeout(DIAL_TIMEOUT_S)
    return connection


def connect(address: str, tls: Tls | ssl.SSLContext) -> ssl.SSLSocket:
    """Connect with TLS. Raise `ConnectError` on failure."""
    context, name = prepare(address, tls)
    connection = dial_socket(address)
    try:
        return context.wrap_socket(connection, server_hostname=name)
    except OSError as error:
        connection.close()
        raise_if_from_handler(error)
        raise explain_failure(error, address, name) from None


def explain_failure(error: OSError, address: str, name: str) -> ConnectError:
    """Return the error for a failed handshake. `name` is the name that the agent's certificate must have."""
    if isinstance(error, ssl.SSLCertVerificationError):
        text = _explain_certificate(error, name)
    elif isinstance(error, ssl.SSLError) and not _is_unexpected_end(error):
        text = _find_alert(error) or _describe(error)
    elif isinstance(error, TimeoutError) or "longer than" in str(error):  # asyncio's error
        text = f"the TLS handshake timed out after {DIAL_TIMEOUT_S:g} s"
    else:
        return _connect_error(address, _NO_TLS, ErrorKind.HUNG_UP)
    return _connect_error(address, text)


def _is_unexpected_end(error: ssl.SSLError) -> bool:
    # Debian 12's Python raises `SSLZeroReturnError`. Others have the class or the reason, depending on their OpenSSL.
    return isinstance(error, ssl.SSLZeroReturnError | ssl.SSLEOFError) or "UNEXPECTED_EOF" in (error.reason or "")


def explain_end(error: Exception | None, address: str, *, has_received: bool) -> ClientError:
    """Return the exception to raise when a TLS connection closes. `has_received` says whether any data arrived."""
    # Reasons from the agent are alerts; the others are from this side.
    text = _find_alert(error) if isinstance(error, ssl.SSLError) and "ALERT" in (error.reason or "") else ""
    if not text and not has_received:
        text = "the agent closed the connection after the handshake; see the agent's log"
        return _connect_error(address, text, ErrorKind.HUNG_UP)
    return _connect_error(address, text) if text else ConnectionLostError("client closed")


def _connect_error(address: str, text: str, kind: ErrorKind = ErrorKind.UNREACHABLE) -> ConnectError:
    return dial_error(f"tls {address.removeprefix(TLS_SCHEME)}: {text}", kind)


def _find_alert(error: ssl.SSLError) -> str:
    reason = error.reason or str(error)
    return next((meaning for part, meaning in _ALERTS if part in reason), "")


def _explain_certificate(error: ssl.SSLCertVerificationError, name: str) -> str:
    if error.verify_code in _OTHER_NAME:
        return (
            f"the agent's certificate is not valid for '{name}': connect to the name in the "
            "certificate, or set -rpc-tls-server-name"
        )
    if error.verify_code == _EXPIRED:
        return "the agent's certificate has expired: renew it, and reload the agent"
    if error.verify_code == _NOT_YET_VALID:
        return "the agent's certificate is not valid yet: check this host's clock"
    if error.verify_code in _UNTRUSTED:
        return (
            f"the agent's certificate is not signed by a trusted CA ({error.verify_message}): "
            "specify the CA with -rpc-tls-ca"
        )
    return f"the agent's certificate: {error.verify_message}"


def _describe(error: ssl.SSLError) -> str:
    return (error.reason or str(error)).lower().replace("_", " ")
