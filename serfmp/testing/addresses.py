"""Provides loopback addresses and ports, so that tests can run in parallel on one machine.

A process claims a block 127.a.b.0/24 by binding an abstract unix socket with its name. The kernel keeps the claim
unique and releases it when the process ends. On shared addresses, such as `127.0.0.1` and `::`, individual ports are
claimed in the same way. They come from a separate range, because a wildcard socket needs its port to be free on every
address.

All ports are below the ephemeral range, so outgoing connections cannot take them.
"""

import errno
import itertools
import os
import socket
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Self

from serfmp.system.sockets import HAS_UNIX_SOCKETS, unix_socket

FIRST_PORT, PORTS = 20_000, 10_000
"""The port range for addresses in a claimed 127.a.b.0/24 block."""

SHARED_PORTS = range(30_000, 32_768)
"""The port range for addresses that all processes share, such as 127.0.0.1."""

BLOCKS = 254 * 256
"""Number of /24 subnets from 127.1.0.0 to 127.254.255.0. 127.0.x.x stays free for other programs."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An IP address and port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class LoopbackAllocator:
    """Provides loopback addresses and ports that no other process on this machine uses."""

    def __init__(self) -> None:
        seed = zlib.crc32(f"{os.environ.get('PYTEST_XDIST_WORKER', '')}:{os.getpid()}".encode())
        self._blocks = (1 + (seed + step) % BLOCKS for step in range(BLOCKS))
        self._claims: list[socket.socket] = []
        self._free: list[str] = []
        start = seed % PORTS
        self._ports = (FIRST_PORT + (start + step) % PORTS for step in itertools.count())
        self._shared_ports = (SHARED_PORTS[(seed + step) % len(SHARED_PORTS)] for step in itertools.count())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Release all claimed addresses and ports. Processes that use them must have exited."""
        for claim in self._claims:
            claim.close()
        self._claims.clear()
        self._free.clear()

    def address(self) -> str:
        """Return an IPv4 loopback address that was not returned before."""
        if not self._free:
            self._free = self._claim_block()
        return self._free.pop()

    def endpoint(self, host: str | None = None) -> Endpoint:
        """Return a new address, or `host`, with a port that is free for UDP and TCP."""
        chosen = self.address() if host is None else host
        return Endpoint(chosen, self.free_port(chosen))

    def free_port(self, host: str) -> int:
        """Return a port that is free on `host` for UDP and TCP, and was not returned before."""
        if host.startswith("127.") and not host.startswith("127.0."):
            ports: Iterator[int] = itertools.islice(self._ports, PORTS)
        else:
            shared = itertools.islice(self._shared_ports, len(SHARED_PORTS))
            ports = (port for port in shared if self._claim(f"port-{port}"))
        for port in ports:
            if _is_free(host, port):
                return port
        message = f"no free port on {host}"
        raise OSError(message)

    def _claim(self, name: str) -> bool:
        """Reserve the address block or port `name` until `close`. Return False if another process holds it."""
        if not HAS_UNIX_SOCKETS:
            return True
        claim = unix_socket(socket.SOCK_DGRAM)
        try:
            claim.bind(f"\0serfmp-tests-{name}")
        except OSError as error:
            claim.close()
            return error.errno != errno.EADDRINUSE  # only Linux has such names; elsewhere, chance keeps processes apart
        self._claims.append(claim)
        return True

    def _claim_block(self) -> list[str]:
        for block in self._blocks:
            prefix = f"127.{1 + (block - 1) // 256}.{(block - 1) % 256}"
            if self._claim(prefix):
                return [f"{prefix}.{last}" for last in range(254, 0, -1)]
        message = "all loopback address blocks are in use by other tests"
        raise OSError(message)


def _is_free(host: str, port: int) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as tcp, socket.socket(family, socket.SOCK_DGRAM) as udp:
            # Like a server, ignore an earlier test's connections in TIME_WAIT.
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind((host, port))
            udp.bind((host, port))
    except OSError:
        return False
    return True
