"""Reads how to reach the agent from the variables that the commands read. An empty variable counts as not set."""

from __future__ import annotations

import os
from typing import Any, Final

from serfmp.client.dial import DEFAULT_ADDRESS
from serfmp.client.errors import ArgumentError
from serfmp.text.addresses import TLS_SCHEME

_TRUE: Final = frozenset({"1", "t", "true"})
_FALSE: Final = frozenset({"0", "f", "false"})


def read_environment() -> dict[str, Any]:
    """Return the arguments `address`, `auth` and `tls` of a client. Raise `ArgumentError`."""
    address = os.environ.get("SERF_RPC_ADDR") or DEFAULT_ADDRESS
    files = [os.environ.get(f"SERF_RPC_TLS_{key}", "") for key in ("CA", "CERT", "KEY", "SERVER_NAME")]
    switch = os.environ.get("SERF_RPC_TLS", "").lower()
    if switch and switch not in _TRUE | _FALSE:
        raise ArgumentError(f"SERF_RPC_TLS must be true or false, not '{switch}'")
    if switch in _FALSE and address.startswith(TLS_SCHEME):
        raise ArgumentError(f"SERF_RPC_TLS is false, but the address '{address}' needs TLS; write host:port")
    tls = None
    if switch in _TRUE or (not switch and any(files)):
        from serfmp.client.tls import Tls  # imports OpenSSL

        tls = Tls(*files)
    return {"address": address, "auth": os.environ.get("SERF_RPC_AUTH", ""), "tls": tls}
