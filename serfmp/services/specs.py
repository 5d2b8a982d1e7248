"""The services of the local node and their health checks. Parses both forms of the configuration.

The string form is that of `-service`: `web:8080` has a TCP check, `web:8080/health` an HTTP check. The object form has
`name`, `port` and an optional `check`. A check is run like a handler, so it contains a `HandlerSpec`.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from serfmp.errors import UserError
from serfmp.model.handler_specs import Command, HandlerSpec, PythonCall, SocketProbe, read_command, read_python
from serfmp.model.objects import Option, build, describe, read_object, read_seconds, read_text, readers, whole
from serfmp.model.run_policy import HOST_KEYS, RunPolicy
from serfmp.services.instances import NAME_RULE, is_service_name

SHORTEST_PERIOD: Final = 0.1
"""Minimum seconds of `every` and `timeout`."""

CHECK_GRACE: Final = 0.5
"""Seconds between SIGTERM and SIGKILL for a check's command."""

_ACTIONS: Final = ("http", "tcp", "run", "python")
_COMMAND_KEYS: Final = ("env", "cwd")
"""Options of handlers that a check with `run` or `python` also has."""

_FORMS: Final = "write NAME:PORT for a TCP check, such as web:8080, or web:8080/health for an HTTP check"


def _period(value: object) -> float:
    seconds = read_seconds(value)
    if seconds < SHORTEST_PERIOD:
        raise UserError(f"{value} is below the minimum of {SHORTEST_PERIOD * 1000:g}ms")
    return seconds


class CheckTiming(msgspec.Struct, frozen=True):
    """When a check runs, and how its results change the state of the service. Times in seconds."""

    every: Annotated[float, Option(_period)] = 2.0
    timeout: Annotated[float, Option(_period, defaults={"run": 5.0, "python": 5.0})] = 1.0
    rise: Annotated[int, Option(whole(1, 100))] = 2
    """Number of successes in a row after which a failing service passes."""
    fall: Annotated[int, Option(whole(1, 100))] = 3
    """Number of failures in a row after which a passing service fails."""
    hold: Annotated[float, Option(read_seconds)] = 120.0
    """Maximum time for which a service that fails repeatedly is held down; 0: it is not held."""


class CheckSpec(msgspec.Struct, frozen=True):
    """A health check."""

    handler: HandlerSpec
    timing: CheckTiming

    @property
    def text(self) -> str:
        """What the check does: `tcp`, `http /health`, `run ./ping` or `python checks:ping`."""
        action = self.handler.action
        if isinstance(action, PythonCall):
            return f"python {action.text}"
        return f"run {action.text}" if isinstance(action, Command) else action.text


class ServiceSpec(msgspec.Struct, frozen=True):
    """A service of the local node. Without a check it passes."""

    name: str
    port: int
    check: CheckSpec | None = None


def parse_services(entries: Iterable[object], where: str = "services") -> tuple[ServiceSpec, ...]:
    """Return the services of these strings and objects. Raise `UserError` with all mistakes, each with its place."""
    specs: list[ServiceSpec] = []
    faults: list[str] = []
    for number, entry in enumerate(entries):
        try:
            specs.append(_parse_object(_expand(entry) if isinstance(entry, str) else entry))
        except UserError as error:
            lines = str(error).split("\n")
            if isinstance(entry, str):
                faults += [f"Invalid service {entry!r}: {line.lstrip('.').removeprefix('check.')}" for line in lines]
            else:
                faults += [f"{where}[{number}]{line}" for line in lines]
    names = Counter(spec.name for spec in specs)
    advice = "a node offers each service once"
    faults += [
        f"{where}: {count} services have the name '{name}'; {advice}" for name, count in names.items() if count > 1
    ]
    if faults:
        raise UserError("\n".join(faults))
    return tuple(specs)


def _expand(text: str) -> dict[str, object]:
    """Return the object for a service in string form."""
    parts = re.fullmatch(r"([^:]*):([0-9]{1,9})(/.*)?", text, re.DOTALL)
    if parts is None:
        raise UserError(_FORMS)
    return {"name": parts[1], "port": int(parts[2]), "check": {"http": parts[3]} if parts[3] else {"tcp": True}}


def _parse_object(value: object) -> ServiceSpec:
    service = build(_Service, read_object(value, readers(_Service), required=("name", "port")))
    check = service.check and replace(
        service.check, handler=replace(service.check.handler, name=f"check {service.name}")
    )
    return ServiceSpec(service.name, service.port, check)


def _name(value: object) -> str:
    name = read_text(value)
    if not is_service_name(name):
        similar = re.sub("[^a-z0-9]+", "-", name.lower()).strip("-")
        advice = f" (did you mean {similar}?)" if is_service_name(similar) else ""
        raise UserError(f"{name!r} is no DNS label{advice}; write {NAME_RULE}")
    return name


def _http(value: object) -> SocketProbe:
    if not isinstance(value, str) or not value.startswith("/"):
        advice = "the check asks the agent's advertised address at the service's port; for other URLs, 'run' curl"
        raise UserError(f"a path such as '/health' is expected, not {describe(value)}: {advice}")
    if found := re.search(r"[^!-~]|#", value):
        raise UserError(f"the path contains {found[0]!r}; write it with a percent sign, as %20 for a space")
    return SocketProbe(value)


def _tcp(value: object) -> SocketProbe:
    if not isinstance(value, bool):
        raise UserError(f"true is expected, not {describe(value)}: the check connects to the service's own port")
    if not value:
        raise UserError("true is expected; for a service without a check, leave out 'check'")
    return SocketProbe()


class _Actions(msgspec.Struct):
    http: Annotated[SocketProbe | None, Option(_http)] = None
    tcp: Annotated[SocketProbe | None, Option(_tcp)] = None
    run: Annotated[Command, Option(read_command)] = Command("")
    python: Annotated[PythonCall | None, Option(read_python)] = None


def _check(value: object) -> CheckSpec:
    checks = readers(_Actions, CheckTiming) | {key: readers(RunPolicy)[key] for key in (*_COMMAND_KEYS, *HOST_KEYS)}
    found = read_object(value, checks, find_faults=_find_faults)
    actions, timing = build(_Actions, found), build(CheckTiming, found, *found)
    # The nice value of handlers would let a busy host fail the checks of working services.
    policy = replace(build(RunPolicy, found), timeout=timing.timeout, grace=CHECK_GRACE, nice=0)
    action = actions.http or actions.tcp or actions.python or actions.run
    return CheckSpec(HandlerSpec((), action, is_object=True, run=policy), timing)


def _find_faults(_found: Mapping[str, object], given: Collection[str]) -> Iterator[str]:
    kinds = [key for key in _ACTIONS if key in given]
    if len(kinds) != 1:
        yield f": a check needs exactly one of the keys {', '.join(_ACTIONS)}, and has {' and '.join(kinds) or 'none'}"
    elif "python" not in kinds:
        yield from (f".{key}: only a check with 'python' has this key" for key in HOST_KEYS if key in given)
        for key in () if "run" in kinds else _COMMAND_KEYS:
            if key in given:
                yield f".{key}: only a check with 'run' or 'python' has this key"


class _Service(msgspec.Struct):
    name: Annotated[str, Option(_name)]
    port: Annotated[int, Option(whole(1, 65535))]
    check: Annotated[CheckSpec | None, Option(_check)] = None
