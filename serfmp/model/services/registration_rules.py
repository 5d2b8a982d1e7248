"""Validates service registrations from both RPC and HTTP clients."""

from __future__ import annotations

import ipaddress
from typing import Final

from serfmp.errors import UserError
from serfmp.model.definitions import MAINTENANCE_PREFIX, Registration
from serfmp.model.services.definition_rules import ID_RULE, find_definition_faults, is_id

CHECKS_LIMIT: Final = 16
"""Maximum number of checks of a service. Beyond it, registration, startup or reload fails."""


def validate_registration(registration: Registration, own_address: str) -> None:
    """Raise `UserError` listing every error in a registration."""
    definition = registration.definition
    faults = [str(fault) for fault in find_definition_faults(definition)]
    if len(registration.checks) > CHECKS_LIMIT:
        faults.append(f"too many checks: {len(registration.checks)} (the maximum is {CHECKS_LIMIT})")
    for check in registration.checks:
        # The ID of a check that Consul's clients add is by default its name, which has spaces.
        if not is_id(check.id.replace(" ", "_")) or check.id.startswith(MAINTENANCE_PREFIX):
            faults.append(f"invalid check ID {check.id!r}; an ID must be {ID_RULE}")
        elif not (check.name + check.notes).replace("\n", " ").isprintable():
            faults.append(f"the name or notes of check {check.id!r} contain a non-printable character")
        # Otherwise whoever may register could make the agent connect to any host that it reaches.
        elif not is_any_of(check.host, definition.address, own_address):
            instance = definition.address or own_address
            faults.append(
                f"check {check.id!r} connects to {check.host}; a registered check may connect only to its "
                f"instance ({instance}) or to this host (localhost)"
            )
    if faults:
        raise UserError("\n".join(faults))


def is_any_of(host: str, *addresses: str) -> bool:
    """Return whether `host` is in `addresses` or always means this host, as `localhost` and `0.0.0.0` do."""
    if host.lower() in {"", "localhost", *(address.lower() for address in addresses)}:
        return True
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return address.is_loopback or address.is_unspecified
