"""Turns the keys `service`, `services`, `check` and `checks` of Consul's JSON files into our `services`.

An entry is in Consul's form if it has a key that only Consul knows, such as `interval`, and none that only we know,
such as `every`. `has_consul_form` and `gather_services` recognize a few more signs. Other entries stay as they are, so
that a mistake in our form is reported in our terms.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from serfmp.errors import UserError
from serfmp.model.definitions import Verdict
from serfmp.model.services import consul_form
from serfmp.model.services.configured import has_heartbeat, parse_entry
from serfmp.model.services.consul_form import Fields, list_entries, plain_key
from serfmp.text.faults import Fault, FaultsError, faults_of

_FILE_KEYS: Final = ("service", "services", "check", "checks")

_SHARED_KEYS: Final = frozenset(
    {"name", "id", "port", "address", "tags", "meta", "weights", "tagged_addresses", "check", "checks"}
)
_SHARED_CHECK_KEYS: Final = frozenset({"http", "tcp", "ttl", "timeout", "status", "tls_server_name", "tls_skip_verify"})
_OWN_CHECK_KEYS: Final = frozenset(
    {"run", "python", "every", "rise", "fall", "hold", "headers", "tls_ca", "initial", "remove_after"}
)


def gather_services(content: Fields, lines: dict[str, int], warn: Callable[[str], None]) -> Fields:
    """Return a file's content with all services converted to our form under `services`. Update `lines` to match.

    Raise `UserError` listing every invalid Consul-style definition, with its key and line number.
    """
    found = {key.lower(): value for key, value in content.items() if key.lower() in _FILE_KEYS}
    services = list(list_entries(found, "service"))
    checks = list(list_entries(found, "check"))
    if found.keys() == {"services"} and not any(has_consul_form(entry) for _, entry in services):
        return content
    if len(found) < sum(key.lower() in _FILE_KEYS for key in content):
        raise UserError(f"one of the keys {', '.join(found)} appears twice, with different capitalization")
    faults: list[Fault] = []
    entries: list[object] = []
    for place, entry in services:
        own_checks = [check for check in checks if _belongs(check[1], entry)]
        checks = [check for check in checks if check not in own_checks]
        with _at_line(place, lines, faults):
            is_under_consuls_key = not place.startswith("services")
            if own_checks or has_consul_form(entry) or (is_under_consuls_key and not _is_ours(entry)):
                entries.append(_convert(entry, [check for _, check in own_checks], warn))
            else:
                entries.append(entry)
    for place, check in checks:
        with _at_line(place, lines, faults):
            id = consul_form.find_service_id(check)
            raise UserError(f"this file has no service with the ID {id!r}; move the check into the file of its service")
    if faults:
        raise FaultsError(faults)
    moved = {f"services.{number}": _find_line(place, lines) for number, (place, _) in enumerate(services)}
    moved["services"] = lines.get("services") or lines.get("service")
    lines.update({key: line for key, line in moved.items() if line})
    return {key: value for key, value in content.items() if key.lower() not in _FILE_KEYS} | {"services": entries}


def _list_checks(service: Fields) -> list[Fields]:
    lowered = {key.lower(): value for key, value in service.items()}
    return [check for _, check in list_entries(lowered, "check") if isinstance(check, dict)]


def _list_check_keys(service: Fields) -> set[str]:
    return {key for check in _list_checks(service) for key in check}


def _is_ours(service: object) -> bool:
    return not isinstance(service, dict) or bool(_list_check_keys(service) & _OWN_CHECK_KEYS)


def has_consul_form(service: object) -> bool:
    """Return whether a service entry is written in Consul's form, and so must be converted."""
    if not isinstance(service, dict) or _is_ours(service):
        return False
    # With one of these keys, a missing port is unlikely to be a mistake.
    if "port" not in service and service.keys() & {"id", "tags", "meta", "address"}:
        return True
    if any(check.get("status") in list(Verdict) for check in _list_checks(service)):  # ours is an HTTP status code
        return True
    unshared = (service.keys() - _SHARED_KEYS) | (_list_check_keys(service) - _SHARED_CHECK_KEYS)
    return any(consul_form.is_consul_key(key) for key in unshared)


def _look_up(entry: object, key: str) -> object:
    """Return `entry[key]`, comparing keys as normalized by `plain_key`; None if there is no such key."""
    fields = entry if isinstance(entry, dict) else {}
    return next((value for written, value in fields.items() if plain_key(written) == plain_key(key)), None)


def _belongs(check: object, service: object) -> bool:
    id = _look_up(service, "id") or _look_up(service, "name")
    return bool(id) and _look_up(check, "service_id") == id


def _convert(entry: object, further_checks: list[Fields], warn: Callable[[str], None]) -> Fields:
    """Convert a service and its separately declared checks from Consul's form to ours, and validate the result."""
    service = consul_form.convert_service(entry)
    checks = service.pop("checks", [])
    checks += [consul_form.convert_check(check) for check in further_checks]
    title = f"service {service.get('id') or service.get('name')!r}"
    for check in checks:
        if check.pop("remove_after", None):
            warn(
                f"{title}: deregister_critical_service_after has no effect; services in configuration files are never "
                "deregistered"
            )
    if len(checks) == 1:
        service["check"] = checks[0]
    elif checks:
        service["checks"] = checks
    if not has_heartbeat(service):
        for check in checks:
            # The checks of such a service appear as one, which has no state until its first result.
            for key in "id", "name", "notes", "initial":
                check.pop(key, None)
            check["hold"] = 0  # Consul has no hold-down
        service.setdefault("port", False)
    parse_entry(service)
    return service


def _find_line(place: str, lines: dict[str, int]) -> int | None:
    key, _, number = place.removesuffix("]").partition("[")
    return lines.get(f"{key}.{number}", lines.get(key))


@contextmanager
def _at_line(place: str, lines: dict[str, int], faults: list[Fault]) -> Iterator[None]:
    """Catch a `UserError` in the block, and add its errors to `faults` with the line number of `place`."""
    try:
        yield
    except UserError as error:
        line = _find_line(place, lines)
        faults += [one._replace(text=f"{one.text} (line {line})") if line else one for one in faults_of(error, place)]
