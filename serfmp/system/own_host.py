"""Checks whether a name or address belongs to this host. It makes no DNS query, so an event loop may call it."""

from __future__ import annotations

import ipaddress
import socket
from contextlib import suppress
from pathlib import Path


def is_own_host(host: str) -> bool:
    """Return whether `host` refers to this machine, judging by its IP addresses, `/etc/hosts` and its host name."""
    import psutil

    entries = [entry for found in psutil.net_if_addrs().values() for entry in found]
    addresses = {entry.address.partition("%")[0] for entry in entries if entry.address}  # psutil 8: None for a tunnel

    def is_own_address(text: str) -> bool:
        address = ipaddress.ip_address(text.partition("%")[0])
        return address.is_loopback or str(address) in addresses

    with suppress(ValueError):
        return is_own_address(host)
    name = host.lower().removesuffix(".")
    with suppress(OSError, ValueError):
        for line in Path("/etc/hosts").read_text(encoding="utf-8", errors="replace").lower().splitlines():
            words = line.partition("#")[0].split()
            if name in words[1:]:
                return is_own_address(words[0])
    # The host name under an arbitrary domain must not match: the domain's owner could aim a check at any address.
    own = socket.gethostname().lower()
    return name in {own, own.partition(".")[0]}
