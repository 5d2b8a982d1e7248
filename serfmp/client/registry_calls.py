"""Re-exports the service registration requests, for compatibility with version 0.3.0."""

from serfmp.client.calls import (
    await_announcement,
    begin_maintenance,
    deregister_service,
    end_maintenance,
    heartbeat,
    node_address,
    register_service,
    registrations,
)

__all__ = [
    "await_announcement",
    "begin_maintenance",
    "deregister_service",
    "end_maintenance",
    "heartbeat",
    "node_address",
    "register_service",
    "registrations",
]
