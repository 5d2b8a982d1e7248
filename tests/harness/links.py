"""Hosts in sites, joined by links with a delay, jitter, loss and a rate. Needs root and /dev/net/tun, but not netem.

    with linked_sites() as network:
        near, far = network.add_host("europe"), network.add_host("asia")
        network.set_link("europe", "asia", Link(round_trip_ms=600, kbit_per_s=256))
        network.check_round_trip(near, far)
        first = launch.serfmp("n1", **near.options())
        launch.serf("n2", join=[first], **far.options())

The hosts are those of `routed_hosts`, and the router passes all packets between them through `link_relay`. The test
itself runs on the router, so its RPC requests are neither delayed nor counted. To run a command or open a socket on a
host, use `host.entered()`. To run the agent of another checkout, pass `env={"PYTHONPATH": checkout}` to the launcher.
"""

from __future__ import annotations

import fcntl
import multiprocessing
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tests.harness.addresses import Endpoint
from tests.harness.agents import ROOT
from tests.harness.link_model import Link
from tests.harness.routed_hosts import ROUTER, RoutedHost, router, run_ip
from tests.harness.waiting import eventually

__all__ = ["Link", "LinkedHost", "Network", "Traffic", "linked_sites"]

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
"""From <linux/if_tun.h>."""

TOLERANCE_MS = 10
"""How much the relay and the kernel may add to the best of many round trips."""


class Traffic(NamedTuple):
    """The bytes that a host has exchanged with other hosts, with IP headers. `sent` includes lost packets."""

    sent: int
    received: int

    @property
    def total(self) -> int:
        """The bytes of both directions."""
        return self.sent + self.received


@contextmanager
def linked_sites() -> Iterator[Network]:
    """Move this thread to the router of a new network without hosts. Several threads can each have a network."""
    with router(), ExitStack() as stack:
        yield Network(stack, _RelayProcess(stack))


class _RelayProcess:
    """Starts `link_relay`, and routes all packets between hosts through it until `stack` is closed."""

    def __init__(self, stack: ExitStack) -> None:
        self._lock = threading.Lock()
        self._control, theirs = multiprocessing.Pipe()
        with theirs, Path("/dev/net/tun").open("r+b", buffering=0) as device:
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"relay", IFF_TUN | IFF_NO_PI))
            descriptors = [device.fileno(), theirs.fileno()]
            command = [sys.executable, "-m", "tests.harness.link_relay", *map(str, descriptors)]
            stack.enter_context(subprocess.Popen(command, cwd=ROOT, pass_fds=descriptors))
        stack.enter_context(self._control)
        run_ip(
            "link set relay txqueuelen 10000 up",
            "route add default dev relay table 100",
            "rule add priority 1 iif relay lookup main",
            "rule add priority 2 iif lo lookup main",
            "rule add priority 3 lookup 100",
        )
        # A packet from the relay has the address of a host, which the reverse path filter takes for a forgery.
        for interface in ("all", "relay"):
            Path(f"/proc/sys/net/ipv4/conf/{interface}/rp_filter").write_text("0")

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method of `Relay`, and return its result."""
        with self._lock:
            self._control.send((method, *arguments))
            return self._control.recv()


class LinkedHost(RoutedHost):
    """A host in a site. Create it with `Network.add_host`."""

    def __init__(self, stack: ExitStack, relay: _RelayProcess, site: str) -> None:
        super().__init__(stack)
        self.site = site
        self._relay = relay
        # CUBIC is the default of most distributions. BBR, which some kernels prefer, suffers far less from loss.
        self.namespace.ip(f"route replace default via {ROUTER} dev eth0 onlink congctl cubic")
        relay.call("add_host", self.address, site)

    def options(self) -> dict[str, Any]:
        """Return the arguments with which `Launcher` starts an agent on this host, with the default ports."""
        bind, rpc = Endpoint(self.address, 7946), Endpoint(self.address, 7373)
        return {"prefix": self.namespace.prefix, "bind": bind, "rpc": rpc}

    def traffic(self) -> Traffic:
        """Return the bytes that this host has exchanged with other hosts, of any site, since it was added."""
        return Traffic(*self._relay.call("count_bytes", self.address))

    def lose(self) -> None:
        """Drop all packets between this host and the others, without an error. The test can still reach the host."""
        self._relay.call("set_silent", self.address, True)

    def reconnect(self) -> None:
        """Undo `lose`."""
        self._relay.call("set_silent", self.address, False)

    def udp_socket(self) -> socket.socket:
        """Return a UDP socket that is bound to a free port of this host."""
        with self.entered():
            sock = socket.socket(type=socket.SOCK_DGRAM)
        sock.bind((self.address, 0))
        return sock


class Network:
    """Hosts, and the links between their sites. Hosts of one site, or of sites without a link, have a perfect one."""

    def __init__(self, stack: ExitStack, relay: _RelayProcess) -> None:
        self._stack, self._relay = stack, relay
        self._links: dict[frozenset[str], Link] = {}

    def add_host(self, site: str) -> LinkedHost:
        """Add a host to a site. Any name is a site."""
        return LinkedHost(self._stack, self._relay, site)

    def set_link(self, one: str, other: str, link: Link) -> None:
        """Set or replace the link between two sites, at any time. All hosts of the two sites share its rate."""
        self._links[frozenset((one, other))] = link
        self._relay.call("set_link", one, other, link)

    def check_round_trip(self, one: LinkedHost, other: LinkedHost) -> float:
        """Fail unless real packets between two hosts take the round trip of their link. Return it, in milliseconds.

        Loss and a busy machine can only lengthen a round trip, so this tries again until one is short enough.
        """
        link = self._links.get(frozenset((one.site, other.site)), Link())
        shortest = link.round_trip_ms - link.jitter_ms
        longest = link.round_trip_ms + link.jitter_ms + TOLERANCE_MS
        seen: list[float] = []

        def is_short_enough() -> bool:
            seen.append(_time_round_trip(one, other, timeout_s=longest / 1000))
            return seen[-1] <= longest

        eventually(is_short_enough, 60, f"a round trip of at most {longest:g} ms", ignoring=(TimeoutError,))
        assert seen[-1] >= shortest, f"a round trip took {seen[-1]:.1f} ms instead of at least {shortest:g} ms"
        return seen[-1]


def _time_round_trip(one: LinkedHost, other: LinkedHost, timeout_s: float) -> float:
    """Return the milliseconds that a UDP packet takes to the other host and back. Raise TimeoutError if it is lost."""
    with one.udp_socket() as here, other.udp_socket() as there:
        began = time.monotonic()
        for sender, receiver in ((here, there), (there, here)):
            sender.sendto(b"", receiver.getsockname())
            receiver.settimeout(timeout_s)
            receiver.recv(1)
        return (time.monotonic() - began) * 1000
