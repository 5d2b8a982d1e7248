"""Parses service registrations, which use the same format as the `services` setting.

A registered check has `http`, `tcp` or `ttl`. It can never run commands or read files, since that would let any client
take over the agent's host.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Annotated, Any, Final

import msgspec

from serfmp.errors import UserError
from serfmp.model.check_status import TTL_CHECK, CheckStatus
from serfmp.model.definitions import REGISTERED_PREFIX, RegisteredCheck, Registration, ServiceDefinition, Verdict
from serfmp.model.handler_specs import SocketProbe
from serfmp.model.services.definition_keys import DefinitionKeys, build_definition
from serfmp.model.services.forms import ConsulService
from serfmp.model.services.registration_rules import is_any_of
from serfmp.model.services.specs import SHORTEST_PERIOD, CheckSpec, ServiceSpec, allow_warnings, bind_check, read_check
from serfmp.model.services.texts import describe_heartbeat
from serfmp.text.faults import Fault, FaultsError, at
from serfmp.text.objects import Option, build, describe, read_object, read_seconds, read_text, readers

_PROBE_KEYS: Final = (
    *("http", "tcp", "every", "timeout", "rise", "fall"),
    *("status", "headers", "tls_server_name", "tls_skip_verify"),
)
_REFUSED_KEYS: Final = ("run", "python", "env", "cwd", "tls_ca")

_WARNS: Final = "warns"
"""The key in `RegisteredCheck.probe` of a check in Consul's form. Releases that do not know it ignore it there."""

_AT_ONCE: Final = {"rise": 1, "fall": 1, "hold": "0s"}
"""Default thresholds of a registered check: every result takes effect immediately, as in Consul."""

_SPECS_CACHED: Final = 1024

IsOwnHost = Callable[[str], bool]
"""Returns whether a name or address belongs to this host."""


def _verdict(value: object) -> Verdict:
    if value not in list(Verdict):
        raise UserError(f"expected passing, warning or critical, not {describe(value)}")
    return Verdict(str(value))


class _CheckKeys(msgspec.Struct):
    """The extra options of checks that applications register at runtime."""

    id: Annotated[str, Option(read_text)] = ""
    name: Annotated[str, Option(read_text)] = ""
    notes: Annotated[str, Option(read_text)] = ""
    ttl: Annotated[float, Option(read_seconds)] = 0.0
    remove_after: Annotated[float, Option(read_seconds)] = 0.0
    initial: Annotated[Verdict | None, Option(_verdict)] = None


def parse_registration(value: object, is_own_host: IsOwnHost | None = None) -> Registration:
    """Parse a service registration. Raise `UserError` if it is invalid."""
    found = read_object(value, readers(DefinitionKeys) | {"check": _in_list, "checks": _as_list}, ("name",))
    definition = build_definition(found)
    entries = [entry for key in ("check", "checks") for entry in msgspec.convert(found.get(key, []), list)]
    checks, warns = [], isinstance(value, ConsulService)
    for number, entry in enumerate(entries, 1):
        suffix = f":{number}" if len(entries) > 1 else ""
        with at(f"check{suffix}"):
            checks.append(parse_check(entry, definition, f"service:{definition.id}{suffix}", is_own_host, warns=warns))
    if len({check.id for check in checks}) < len(checks):
        raise FaultsError([Fault("checks", "two checks have the same ID")])
    has_host_address = bool(definition.address and is_own_host and is_own_host(definition.address))
    return Registration(definition, tuple(checks), has_host_address=has_host_address)


def list_probes(registrations: Iterable[Registration]) -> dict[str, ServiceSpec]:
    """Return a separate `ServiceSpec` for each TCP or HTTP check, so that its state is tracked separately."""
    services = {}
    for registration in registrations:
        definition = registration.definition
        for check in registration.checks:
            if check.probe:
                # The worker tells runs apart by this name. The name of a configured check begins with "check".
                name = f"registered check {check.id}"
                spec = bind_check(_read_probe(msgspec.msgpack.encode(check.probe)), name, definition)
                services[REGISTERED_PREFIX + check.id] = ServiceSpec(
                    definition.name.lower(), definition.port, (spec,), definition
                )
    return services


def list_heartbeats(registrations: Iterable[Registration]) -> list[CheckStatus]:
    """Return the statuses of the TTL checks. They have no timestamp, because heartbeats are not stored."""
    rows = []
    for registration in registrations:
        definition, checks = registration.definition, [check for check in registration.checks if not check.probe]
        for check in checks:
            text = f"{TTL_CHECK} {check.ttl:g}s" + (f" ({check.id})" if len(checks) > 1 else "")
            is_passing, error = check.verdict is not Verdict.CRITICAL, describe_heartbeat(check)
            output = "" if check.output == error else check.output
            rows.append(
                CheckStatus(
                    definition.name.lower(),
                    definition.port,
                    text,
                    is_passing,
                    error=error,
                    output=output,
                    id=definition.id,
                    is_warning=check.verdict is Verdict.WARNING,
                )
            )
    return rows


@lru_cache(maxsize=_SPECS_CACHED)  # every change of a check's state lists its instance's probes again
def _read_probe(encoded: bytes) -> CheckSpec:
    probe = msgspec.msgpack.decode(encoded)
    check = read_check(_AT_ONCE | {key: probe[key] for key in _PROBE_KEYS if key in probe})
    return allow_warnings(check) if _WARNS in probe else check


def parse_check(
    value: object, definition: ServiceDefinition, default_id: str, is_own_host: IsOwnHost | None, *, warns: bool = False
) -> RegisteredCheck:
    """Parse one health check of a registration; `warns` is for Consul's form. Raise `UserError` if it is invalid."""
    if isinstance(value, Mapping) and any(value.get(key) for key in _REFUSED_KEYS):
        raise UserError("a registered check cannot run commands or read files; use http, tcp or ttl")
    as_given = dict.fromkeys(_PROBE_KEYS, _in_list)  # `read_check` reads these
    found = read_object(value, readers(_CheckKeys) | as_given, find_faults=_find_faults)
    probe: dict[str, Any] = {key: msgspec.convert(found[key], list)[0] for key in _PROBE_KEYS if key in found}
    action = bind_check(read_check(_AT_ONCE | probe), "", definition).handler.action if probe else None
    keys, host = build(_CheckKeys, found), action.host if isinstance(action, SocketProbe) else ""
    if is_own_host and not is_any_of(host, definition.address) and is_own_host(host):
        host = "localhost"  # the detector applies the rule, but cannot ask the system
    return RegisteredCheck(
        id=keys.id or default_id,
        name=keys.name or f"Service '{definition.name}' check",
        notes=keys.notes,
        probe=probe | {_WARNS: True} if warns and "http" in probe else probe,
        host=host,
        ttl=keys.ttl,
        remove_after=keys.remove_after,
        verdict=keys.initial,
    )


def _find_faults(found: Mapping[str, object], given: Collection[str]) -> Iterator[Fault]:
    kinds = [key for key in ("http", "tcp", "ttl") if key in given]
    if len(kinds) != 1:
        yield Fault("", f"a check requires exactly one of http, tcp or ttl, but has {' and '.join(kinds) or 'none'}")
    elif kinds == ["ttl"]:
        yield from (Fault(key, "this key does not apply to 'ttl' checks") for key in _PROBE_KEYS if key in given)
        if "ttl" in found and build(_CheckKeys, found).ttl < SHORTEST_PERIOD:
            yield Fault("ttl", f"the value is below the minimum of {SHORTEST_PERIOD * 1000:g}ms")


def _in_list(value: object) -> list[object]:
    """Wrap a value in a list to keep it intact: `read_object` would flatten a dict into nested keys."""
    return [value]


def _as_list(value: object) -> list[object]:
    if not isinstance(value, list):
        raise UserError(f"expected a list of checks, not {describe(value)}; for a single check, use 'check'")
    return value
