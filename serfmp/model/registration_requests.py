"""Requests about local service registrations. All changes except heartbeats are saved to disk before the reply."""

from __future__ import annotations

from typing import Final

from serfmp.model.definitions import RegisteredCheck, Registration, Verdict
from serfmp.model.questions import Question

UNKNOWN_INSTANCE: Final = "unknown instance"
"""Prefix of the error that tells an application to register again."""

NOT_STORED: Final = "the change is made, but a restart may undo it"
"""The error prefix for a valid change that could not be saved to disk."""


class RegisterRequest(Question[None], frozen=True, tag="register"):
    """Add or replace an instance. A replaced instance keeps its maintenance mode and the states of existing checks."""

    registration: Registration
    keeps_checks: bool = False
    """Whether to keep existing checks that the new registration omits."""


class DeregisterRequest(Question[None], frozen=True, tag="deregister"):
    """Remove an instance with its checks, if it is registered."""

    id: str
    is_release: bool = False
    """Whether the request targets a registration tied to a client connection, rather than a persistent one.

    A registration of the other kind is never removed.
    """


class AddCheckRequest(Question[None], frozen=True, tag="add-check"):
    """Add a check to a registered instance, or replace the one with its ID."""

    id: str
    check: RegisteredCheck


class RemoveCheckRequest(Question[None], frozen=True, tag="remove-check"):
    """Remove a check, if it is registered."""

    check_id: str


class MaintenanceRequest(Question[None], frozen=True, tag="maintenance"):
    """Put a registered instance into maintenance mode, or take it out if `reason` is None."""

    id: str
    reason: str | None


class HeartbeatRequest(Question[None], frozen=True, tag="heartbeat"):
    """Set a check's state and restart its TTL, without waiting for a disk write."""

    check_id: str
    verdict: Verdict
    output: str = ""


class HeartbeatAgesRequest(Question[dict[str, float]], frozen=True, tag="heartbeat-ages"):
    """A read-only request for the seconds since each TTL check's last heartbeat. Rollouts use it to verify health."""


RegistrationRequest = (
    RegisterRequest | DeregisterRequest | AddCheckRequest | RemoveCheckRequest | MaintenanceRequest | HeartbeatRequest
)
