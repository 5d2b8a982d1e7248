"""Types that define a node's configured and registered service instances."""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Final

import msgspec

RECORD_TAG: Final = "svc-record"
"""The node tag that advertises a hash of the node's service instance list."""

REGISTRATIONS_TABLE: Final = "registrations"
"""Name of the detector's table with the `Registration` of each ID."""

OWN_RECORD_TABLE: Final = "own record"
"""Name of the table that holds the local node's service record, as a `RecordVersion`.

Service changes appear here immediately, up to a second before they are gossiped. The record is not compressed.
"""

NEEDS_REGISTRATION: Final = "registration is disabled on this agent; set registration = true, and restart it"

MAINTENANCE_PREFIX: Final = "_service_maintenance:"
"""Prefixed to an instance ID, this gives the ID of the check that represents its maintenance mode."""

REGISTERED_PREFIX: Final = "\0"
"""Prefix of registered check IDs in messages between worker and detector. No configured service's ID starts with it."""


class Verdict(StrEnum):
    """State of a check."""

    PASSING = "passing"
    WARNING = "warning"
    CRITICAL = "critical"


class ServiceDefinition(msgspec.Struct, frozen=True, array_like=True):
    """A service instance without its health state. It is sent to peers and stored, so new fields must come last."""

    id: str
    """The instance ID, unique on its node."""
    name: str
    """The service name, with its original capitalization."""
    port: int
    """The instance's port; 0 if it has none."""
    address: str = ""
    """An IP address or a host name. Empty: the address of the node."""
    tags: tuple[str, ...] = ()
    meta: dict[str, str] = {}
    weights: tuple[int, int] = (1, 1)
    """Load balancing weights for the passing and warning states."""
    tagged_addresses: dict[str, tuple[str, int]] = {}
    """Additional addresses with their ports, by a purpose such as `wan` or `grpc`."""


class RegisteredCheck(msgspec.Struct, frozen=True, array_like=True):
    """A check of a registered instance: a TCP or HTTP probe by the agent, or a TTL check that needs heartbeats."""

    id: str
    """The check ID, unique on its node."""
    name: str
    notes: str = ""
    probe: dict[str, Any] = {}
    """The settings of a TCP or HTTP check, such as `{"http": "/health"}`. Empty for a TTL check."""
    host: str = ""
    """The host that the check connects to; empty for the instance's own address."""
    ttl: float = 0.0
    """Seconds after a heartbeat at which the check becomes critical."""
    remove_after: float = 0.0
    """Seconds that the check may stay critical before its instance is deregistered. 0 means forever."""
    verdict: Verdict | None = None
    """The check's state. A request may pass None: an existing check then keeps its state, and a new one is critical."""
    output: str = ""
    """The text of the last heartbeat. It stays on this node."""

    @property
    def kind(self) -> str:
        """`ttl`, `http` or `tcp`."""
        if not self.probe:
            return "ttl"
        return "http" if "http" in self.probe else "tcp"


class Registration(msgspec.Struct, frozen=True, array_like=True):
    """A service instance that an application registered with its agent.

    Fields are saved by position, so add new fields last.
    """

    definition: ServiceDefinition
    checks: tuple[RegisteredCheck, ...] = ()
    maintenance: str | None = None
    """The reason, while the instance is in maintenance."""
    lease: float = 0.0
    """Seconds to await the client's reconnection after the rpc process exits. 0 for a persistent registration."""
    is_configured: bool = False
    """Whether this is a configured service with a TTL check, so clients cannot replace or deregister it."""
    has_host_address: bool = False
    """Whether the instance's address belonged to this host at registration."""
    has_node_address: bool = False
    """Whether the instance's address was the one that the agent advertised at registration."""


class RecordVersion(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A hashed snapshot of a node's service instance list."""

    digest: str = ""
    record: bytes = b""
    """The encoded and compressed instance list."""
    size: int = 0
    """Total size of the record's uncompressed entries, in bytes."""
