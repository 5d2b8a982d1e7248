"""Opens the descriptors that child processes inherit.

The supervisor opens the descriptors of a role once, and each generation of the process inherits them. So while a
process restarts, its packets and connections wait in the kernel's queues.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING

from msgspec import structs

from serfmp.agent.sockets import (
    ListeningSocket,
    bind_dns,
    bind_gossip,
    find_bound,
    listen_for_http,
    listen_for_metrics,
    listen_for_rpc,
)
from serfmp.wire.address import join_host_port

if TYPE_CHECKING:
    from serfmp.agent.logs.log_hub import AgentLog
    from serfmp.agent.socket_store import SocketStore
    from serfmp.config.settings import AgentConfig

Descriptors = dict[str, int]
"""The descriptors that a process inherits, keyed by their names in `Child.descriptors`."""

EarlySockets = dict[str, ListeningSocket]
"""The sockets for RPC that were bound before the supervisor started, by their configured addresses."""


class Binder:
    """Opens the sockets and other descriptors that child processes inherit, and holds the sockets until `close`."""

    def __init__(self, config: AgentConfig, log: AgentLog, early: EarlySockets, store: SocketStore) -> None:
        self.config = config
        """The configuration, with the addresses that have been bound."""
        self.log = log
        self._early = dict(early)
        self.inherited: Descriptors = {}
        """The DNS and HTTP sockets inherited from the previous agent that match the configured addresses."""
        self._store = store
        self._for_rpc: list[ListeningSocket] = []
        self._for_next_agent: list[int] = []
        self._sockets = ExitStack()
        self._paths = ExitStack()
        self.listeners: list[ListeningSocket] = []
        for listening in early.values():
            self.keep(listening)

    def listen_for_rpc(self, address: str) -> ListeningSocket:
        """Return the RPC listener for `address`, binding it if necessary. Raise `UserError` if binding fails."""
        listening = self._early.pop(address, None)
        if listening is None:
            listening = listen_for_rpc(address)
            self.keep(listening)
        self._for_rpc.append(listening)
        return listening

    def release_rpc(self) -> None:
        """Close this process's copies of the RPC listeners. Their paths remain until `close`."""
        for listening in self._for_rpc:
            listening.socket.close()

    def bind_all(self, openers: Mapping[str, Callable[[Binder], Descriptors | None]]) -> dict[str, Descriptors]:
        """Open the descriptors that child processes need, and return them by process type.

        `openers` has the `Role.bind` of each process type. Raise `UserError` or OSError on failure.
        """
        self._sort_inherited()
        roles = {name: found for name, opener in openers.items() if (found := opener(self)) is not None}
        for name, descriptor in roles.get("discovery", {}).items():
            # A unix socket is not handed over, because this agent removes its path on exit.
            if name != "http" or not self.config.http_addr.startswith("unix:"):
                self._for_next_agent.append(descriptor)
        return roles

    def _sort_inherited(self) -> None:
        """Reuse inherited sockets that match the configured addresses. Close the others to free their ports."""
        sockets = self._store.inherited
        udp = find_bound(sockets, socket.SOCK_DGRAM, self.config.dns_addr)
        tcp = find_bound(sockets, socket.SOCK_STREAM, self.config.dns_addr)
        if udp and tcp:
            self.inherited = {"dns_udp": self.keep(udp), "dns_tcp": self.keep(tcp)}
        http = find_bound(sockets, socket.SOCK_STREAM, self.config.http_addr)
        if http and http.fileno() not in self.inherited.values():
            self.inherited["http"] = self.keep(http)
        for bound in sockets:
            if bound.fileno() not in self.inherited.values():
                bound.close()

    def keep_for_next_agent(self) -> None:
        """Ask systemd to keep the DNS and HTTP sockets open while the agent restarts. Unix sockets are not kept."""
        self._store.hand_to_systemd(self._for_next_agent)

    def keep(self, bound: socket.socket | ListeningSocket) -> int:
        """Hold a socket open until this `Binder` is closed, and return the socket's file descriptor."""
        if isinstance(bound, ListeningSocket):
            self.listeners.append(bound)
            self._paths.callback(bound.close)
            bound = bound.socket
        return self._sockets.enter_context(bound).fileno()

    def close(self) -> None:
        """Close all sockets, then remove their paths. The order frees the ports even if the disk hangs."""
        self._sockets.close()
        self._paths.close()


def open_for_gossip(binder: Binder) -> Descriptors:
    """Bind the gossip sockets, and record their port in the configuration."""
    config = binder.config
    bound = bind_gossip(config.bind_host, config.bind_port)
    binder.config = structs.replace(config, bind_port=bound.port, advertise_port=config.advertise_port or bound.port)
    return {"udp": binder.keep(bound.udp), "tcp": binder.keep(bound.tcp)}


def open_for_rpc(binder: Binder) -> Descriptors:
    """Return the listeners for RPC and metrics, and the log feed for monitors."""
    rpc = binder.listen_for_rpc(binder.config.rpc_addr)
    binder.config = structs.replace(binder.config, rpc_addr=rpc.address)
    descriptors = {"rpc": rpc.socket.fileno(), "feed": binder.log.rpc_feed.reader.fileno()}
    if binder.config.control_socket:
        descriptors["control"] = binder.listen_for_rpc(f"unix://{binder.config.control_socket}").socket.fileno()
    if binder.config.metrics_addr:
        descriptors["metrics"] = binder.keep(listen_for_metrics(binder.config.metrics_addr))
    return descriptors


def open_for_discovery(binder: Binder) -> Descriptors | None:
    """Bind the DNS and HTTP sockets that were not inherited. Return None if neither is configured."""
    descriptors = dict(binder.inherited)
    binder.config = structs.replace(binder.config, inherits_sockets=bool(descriptors))
    if binder.config.dns_addr and "dns_udp" not in descriptors:
        dns = bind_dns(binder.config.dns_addr)
        descriptors |= {"dns_udp": binder.keep(dns.udp), "dns_tcp": binder.keep(dns.tcp)}
        binder.config = structs.replace(binder.config, dns_addr=join_host_port(dns.host, dns.port))
    if binder.config.http_addr and "http" not in descriptors:
        http = listen_for_http(binder.config.http_addr)
        descriptors["http"] = binder.keep(http)
        binder.config = structs.replace(binder.config, http_addr=http.address.replace("unix://", "unix:", 1))
    return descriptors or None


def open_for_logger(binder: Binder) -> Descriptors | None:
    """Return the feed of log lines, or None if the agent needs no logger process."""
    feed = binder.log.logger_feed
    return None if feed is None else {"lines": feed.reader.fileno()}
