"""Parses the `services` setting, and checks the number and total size of the services.

An entry is a string or an object. Strings use the syntax of the `-service` flag: `web:8080` gets a TCP check, while
`web:8080/health` and `web:8080=URL` get an HTTP check.

Most entries become a `ServiceSpec`. An entry with a TTL check becomes a `Registration` instead, because the agent
accepts heartbeats only for registered services.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from serfmp.errors import UserError
from serfmp.model.definitions import Registration
from serfmp.model.services.records import INSTANCES_LIMIT, RECORD_LIMIT, describe_registered, encode_entry
from serfmp.model.services.registration_rules import CHECKS_LIMIT
from serfmp.model.services.registrations import parse_registration
from serfmp.model.services.specs import ServiceSpec, parse_service
from serfmp.text.faults import Fault, FaultsError, at

_STATE_SIZE: Final = 64
"""Estimated fixed overhead of each instance in a service record, in bytes."""

_FORMS: Final = (
    "use NAME:PORT for a TCP check, such as web:8080; for an HTTP check, use web:8080/health or "
    "web:8080=https://localhost:8443/health"
)


def parse_services(entries: Iterable[object]) -> tuple[tuple[ServiceSpec, ...], tuple[Registration, ...]]:
    """Parse the `services` setting into `(ordinary services, services with TTL checks)`.

    Raise `FaultsError` listing all errors.
    """
    services = []
    faults: list[Fault] = []
    for number, entry in enumerate(entries):
        with at("" if isinstance(entry, str) else f"services[{number}]", faults):
            services.append(_parse_text(entry) if isinstance(entry, str) else parse_entry(entry))
    specs = tuple(one for one in services if isinstance(one, ServiceSpec))
    registered = tuple(one for one in services if isinstance(one, Registration))
    faults += [Fault("services", text) for text in _find_conflicts(specs, registered)]
    if faults:
        raise FaultsError(faults)
    return specs, registered


def parse_entry(value: object) -> ServiceSpec | Registration:
    """Parse one object from the `services` setting. Raise `UserError` if it is invalid."""
    if not has_heartbeat(value):
        return parse_service(value)
    try:
        registration = parse_registration(value)
    except FaultsError as error:
        reworded = "a registered check", "a check combined with a ttl check"
        raise FaultsError(fault._replace(text=fault.text.replace(*reworded)) for fault in error.faults) from None
    if any(check.remove_after for check in registration.checks):
        raise UserError(
            "remove_after: not supported for services in the configuration, which are never removed when they fail"
        )
    if (count := len(registration.checks)) > CHECKS_LIMIT:
        raise FaultsError([Fault("checks", f"too many checks: {count} (the maximum is {CHECKS_LIMIT})")])
    return replace(registration, is_configured=True)


def has_heartbeat(entry: object) -> bool:
    """Return whether an entry in the `services` setting has a TTL check."""
    if not isinstance(entry, Mapping):
        return False
    listed = entry.get("checks")
    checks = [entry.get("check"), *(listed if isinstance(listed, list) else ())]
    return any(isinstance(check, Mapping) and "ttl" in check for check in checks)


def _parse_text(text: str) -> ServiceSpec:
    place = f"Invalid service {re.sub('://.*@', '://<hidden>@', text)!r}"
    parts = re.fullmatch(r"([^:]*):([0-9]{1,9})(?:(/.*)|=(.+))?", text, re.DOTALL)
    if parts is None:
        raise UserError(f"{place}: {_FORMS}")
    check = {"http": http} if (http := parts[3] or parts[4]) else {"tcp": True}
    try:
        return parse_service({"name": parts[1], "port": int(parts[2]), "check": check})
    except FaultsError as error:
        raise FaultsError(Fault(place, str(fault).removeprefix("check.")) for fault in error.faults) from None


def _find_conflicts(specs: Sequence[ServiceSpec], registered: Sequence[Registration]) -> Iterator[str]:
    """Yield an error for each conflict among a node's services: duplicate IDs, or exceeded limits."""
    ids = [spec.id for spec in specs] + [one.definition.id for one in registered]
    check_ids = [check.id for one in registered for check in one.checks]
    for what, listed in ("services have the name or ID", ids), ("checks have the ID", check_ids):
        for id, count in Counter(listed).items():
            if count > 1:
                yield f"{count} {what} '{id}'; give each a unique 'id'"
    states = sum(_STATE_SIZE + 3 * len(spec.id + spec.name) for spec in specs)
    entries = sum(len(encode_entry(describe_registered(one))) for one in registered)
    # Not their sum, which would refuse configurations that users have stored. Readers have room for the difference.
    size = sum(len(msgspec.msgpack.encode(spec.definition)) for spec in specs) + max(states, entries)
    if len(ids) > INSTANCES_LIMIT:
        yield f"too many services: {len(ids)} (the maximum is {INSTANCES_LIMIT})"
    elif size > RECORD_LIMIT:
        yield f"the services total about {size} bytes, but the maximum is {RECORD_LIMIT}; shorten tags and meta"
