"""Event handlers: which events they want, what they run and how. Parses both forms of the configuration.

The string form is Serf's:

    handler = script | filters "=" script          split at the first "="
    filters = filter *( "," filter )               nothing before "=" means "*"
    filter  = "*" | KIND | "user" | "query" | "user:" name | "query:" name

Nothing is trimmed, and names match exactly. The script runs once for each matching filter: `user,*=x` runs `x` twice.

The object form has a list of filters, `on`, and a command, `run`, or a template, `render`; the handler runs once per
event, even if several filters match. `serfmp.model.run_policy` has the defaults of the other keys. An error message
lists all mistakes, each with its place.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from enum import StrEnum
from functools import cached_property
from typing import Annotated, Any, Final

import msgspec
from msgspec import structs

from serfmp.bound import Bound
from serfmp.digest import short_digest
from serfmp.errors import UserError, suggestion
from serfmp.model.events import Event, EventKind, MemberEvent
from serfmp.model.objects import describe, read_flag, read_object, read_seconds, read_text, read_texts, read_whole
from serfmp.model.run_policy import (
    BACKOFF,
    DEFAULT,
    DEFAULT_QUEUE,
    GRACE,
    OBJECT_TIMEOUT,
    OUTPUT_LIMIT,
    QUEUE_LIMIT,
    SCRIPT_NICE,
    UNTIL_DONE,
    Limits,
    Order,
    Overflow,
    QueuePolicy,
    RunPolicy,
)
from serfmp.model.template import build_template

CONCURRENCY: Final = 4
"""Default of handlers whose runs may overlap."""

HANDLERS_LIMIT: Final[Annotated[int, Bound("the start or the reload fails", process="supervisor")]] = 1024
"""Maximum number of handlers."""

HANDLERS_SIZE_LIMIT: Final[Annotated[int, Bound("the start or the reload fails", process="supervisor")]] = (
    4 * 1024 * 1024
)
"""Maximum number of bytes of all handlers as JSON. The supervisor sends them to other processes in one frame."""

CONCURRENCY_MAX: Final = 64
RETRIES_MAX: Final = 100
OUTPUT_MAX: Final = 1024 * 1024
NICE_MAX: Final = 19
QUEUE_MAX: Final = 1_000_000

_KINDS: Final = {kind.label: kind for kind in EventKind}
_NAMED: Final = frozenset({EventKind.USER, EventKind.QUERY})


class Pattern(msgspec.Struct, frozen=True, omit_defaults=True):
    """A filter of events."""

    kind: EventKind | None = None
    """None: every kind."""
    name: str = ""
    """Name of the user event or query; empty: any."""

    def matches(self, event: Event) -> bool:
        """Return whether the handler wants the event."""
        if self.kind is None:
            return True
        if self.kind is not event.kind:
            return False
        return isinstance(event, MemberEvent) or self.name in {"", event.name}

    def __str__(self) -> str:
        label = "*" if self.kind is None else self.kind.label
        return f"{label}:{self.name}" if self.name else label


MEMBER_KINDS: Final = tuple(kind for kind in EventKind if kind not in _NAMED)
_MEMBER_EVENTS: Final = tuple(map(Pattern, MEMBER_KINDS))
"""Default filters of handlers that render a file."""


class HandlerSpec(msgspec.Struct, frozen=True, omit_defaults=True, dict=True):
    """An event handler."""

    patterns: tuple[Pattern, ...]
    command: str | tuple[str, ...]
    """A line for `/bin/sh -c`, or a program and its arguments."""
    name: str = ""
    is_object: bool = False
    """Whether it was given in object form."""
    run: RunPolicy = DEFAULT
    queue: QueuePolicy = DEFAULT_QUEUE
    occurrence: int = 0
    """Number of equal handlers before this one in the configuration."""
    template: str = ""
    """Path of the template, if the handler renders a file."""

    @cached_property
    def identity(self) -> str:
        """The name, or a digest of all fields. A reload that does not change the handler does not change it either."""
        if self.name:
            return self.name
        digest = short_digest(json.dumps(self.to_plain(), sort_keys=True).encode())
        return f"{digest}.{self.occurrence}" if self.occurrence else digest

    @cached_property
    def title(self) -> str:
        """The name that users see: its name, or else its command."""
        return self.name or self.shown_command

    @property
    def shown_command(self) -> str:
        """The command as one string."""
        return self.command if isinstance(self.command, str) else " ".join(self.command)

    def runs(self, event: Event) -> int:
        """Return how many times the handler runs for the event."""
        matching = 0
        for pattern in self.patterns:
            if pattern.matches(event):
                matching += 1
        return min(matching, 1) if self.is_object else matching

    def withholds_secrets(self, *, from_all: bool) -> bool:
        """Return whether its scripts lack the variables that look like secrets. `from_all`: `withhold_secrets`."""
        return self.run.environment is None and (self.is_object or from_all)

    def to_plain(self) -> dict[str, Any]:
        """Return a map that frames can carry."""
        plain: dict[str, Any] = msgspec.to_builtins(self)
        return plain

    @classmethod
    def from_plain(cls, plain: Mapping[str, Any]) -> HandlerSpec:
        """Return the handler that `to_plain` has converted."""
        return msgspec.convert(plain, cls)


def parse_handlers(entries: Iterable[object], where: str = "event_handlers") -> tuple[HandlerSpec, ...]:
    """Return the handlers of these strings and objects, in order.

    Raise `UserError` with all mistakes: Serf's message for a wrong filter in a string, otherwise with the place.
    """
    entries = list(entries)
    if len(entries) > HANDLERS_LIMIT:
        advice = "let one script serve several events"
        raise UserError(f"{where}: {len(entries)} handlers are more than the maximum of {HANDLERS_LIMIT}; {advice}")
    specs: list[HandlerSpec] = []
    faults: list[str] = []
    for number, entry in enumerate(entries):
        place = "" if isinstance(entry, str) else f"{where}[{number}]"
        try:
            specs.append(parse_text(entry) if isinstance(entry, str) else parse_object(entry))
        except UserError as error:
            faults += [f"{place}{line}" for line in str(error).split("\n")]
    names = Counter(spec.name for spec in specs if spec.name)
    faults += [f"{where}: {count} handlers have the name '{name}'" for name, count in names.items() if count > 1]
    size = sum(len(json.dumps(spec.to_plain())) for spec in specs)
    if size > HANDLERS_SIZE_LIMIT:
        advice = "move long commands into script files"
        faults.append(f"{where}: the handlers have {size} bytes, the maximum is {HANDLERS_SIZE_LIMIT}; {advice}")
    if faults:
        raise UserError("\n".join(faults))
    seen: Counter[str] = Counter()
    result = []
    for spec in specs:
        result.append(structs.replace(spec, occurrence=seen[spec.identity]) if spec.identity in seen else spec)
        seen[spec.identity] += 1
    return tuple(result)


# --- strings ----------------------------------------------------------------------------------------------------------


def parse_text(text: str) -> HandlerSpec:
    """Return the handler of a string. Raise `UserError` with Serf's message."""
    filters, separator, script = text.partition("=")
    if not separator:
        filters, script = "*", text
    patterns = []
    for found in (filters or "*").split(","):
        pattern = parse_pattern(found)
        if pattern is None:
            similar = suggestion(found.partition(":")[0], _KINDS)
            raise UserError(f"Invalid event script: Event '{found}' invoking '{script}'{similar}")
        patterns.append(pattern)
    return HandlerSpec(tuple(patterns), script)


def parse_pattern(text: str) -> Pattern | None:
    """Return the filter that a string describes, or None if it is no filter."""
    if text == "*":
        return Pattern()
    label, colon, name = text.partition(":")
    kind = _KINDS.get(label)
    if kind is None or (colon and kind not in _NAMED):
        return None
    return Pattern(kind, name)


# --- objects ----------------------------------------------------------------------------------------------------------


def parse_object(value: object) -> HandlerSpec:
    """Return the handler of a configuration object. Raise `UserError` as `read_object` does."""
    given = read_object(value, _CHECKS, find_faults=_find_faults)
    order, policy = given.get("order", Order.HANDLER), given.get("queue", {}).get("policy", Overflow.DROP_OLDEST)
    is_template = "render" in given
    patterns = given.get("on", _MEMBER_EVENTS if is_template else (Pattern(),))
    name = given.get("name", "")
    if is_template:
        source, destination, command = given["render"]
        name = name or f"render {destination}"
    else:
        source, command = "", given["run"]
    output = given.get("output", {})
    run = RunPolicy(
        timeout=given.get("timeout", OBJECT_TIMEOUT),
        grace=given.get("grace", GRACE),
        nice=given.get("nice", 0 if is_template else SCRIPT_NICE),
        limits=Limits(**given.get("limits", {})),
        environment=given.get("env"),
        environment_file=given.get("env_file", ""),
        directory=given.get("cwd", ""),
        output_limit=output.get("limit", OUTPUT_LIMIT),
        separate=output.get("separate", True),
        rpc_access=is_template,
        report_errors=given.get("report_errors", False),
    )
    queue = QueuePolicy(
        order=order,
        concurrency=given.get("concurrency", 1 if order in {Order.HANDLER, Order.AGENT} else CONCURRENCY),
        limit=given.get("queue", {}).get("limit", 1 if is_template else QUEUE_LIMIT),
        overflow=policy,
        retries=given.get("retries", UNTIL_DONE if is_template else 0),
        backoff=given.get("backoff", BACKOFF),
    )
    return HandlerSpec(patterns, command, name, True, run, queue, template=source)


def _find_faults(found: Mapping[str, Any], given: Collection[str]) -> Iterator[str]:
    """Yield a line for each pair of options that do not fit together."""
    is_template = "render" in given
    if found.get("order") is Order.AGENT and found.get("concurrency", 1) != 1:
        yield ".concurrency: with order 'agent' it is 1"
    if found.get("queue", {}).get("policy") is Overflow.COALESCE:
        patterns = found.get("on", () if is_template or "on" in given else (Pattern(),))
        if any(pattern.kind is None or pattern.kind in _NAMED for pattern in patterns):
            yield ".queue.policy: coalesce is for member events only; 'on' also lets others through"
    if is_template and "run" in given:
        yield ".render: a handler has either 'run' or 'render'"
    if not is_template and "run" not in given:
        yield f".run: {_NO_COMMAND}"


def _whole(lowest: int, highest: int) -> Callable[[object], int]:
    return lambda value: read_whole(value, lowest, highest)


def _size(highest: int) -> Callable[[object], int]:
    def check(value: object) -> int:
        if not isinstance(value, str):
            return _whole(0, highest)(value)
        parts = re.fullmatch(r"(\d{1,30}) *([KMG](?:iB)?)?", value, re.ASCII | re.IGNORECASE)
        if parts is None:
            raise UserError(f"'{value}' is no size; write bytes, or 64KiB, 512MiB, 2GiB")
        size = int(parts[1]) << 10 * " KMG".index((parts[2] or " ")[0].upper())
        if size > highest:
            raise UserError(f"{size} bytes are more than {highest}")
        return size

    return check


def _choice(choices: type[StrEnum]) -> Callable[[object], StrEnum]:
    def check(value: object) -> StrEnum:
        if value not in [*choices]:
            raise UserError(f"{describe(value)} is none of {', '.join(choices)}")
        return choices(str(value))

    return check


def _patterns(value: object) -> tuple[Pattern, ...]:
    texts = read_texts(value)
    patterns = [parse_pattern(text) for text in texts]
    faults = [
        f"[{number}]: '{text}' is no filter{suggestion(text.partition(':')[0], _KINDS)}; such as member-join, "
        "user:deploy, query, *"
        for number, (text, pattern) in enumerate(zip(texts, patterns, strict=True))
        if pattern is None
    ]
    if not texts:
        faults.append("the list is empty: the handler would never run")
    if faults:
        raise UserError("\n".join(faults))
    return tuple(pattern for pattern in patterns if pattern is not None)


def _command(value: object) -> str | tuple[str, ...]:
    if isinstance(value, list):
        words = read_texts(value)
        if not words or not words[0]:
            raise UserError("the list is empty or names no program")
        return words
    if not read_text(value).strip():
        raise UserError(_NO_COMMAND)
    return str(value)


def _render(value: object) -> tuple[str, str, tuple[str, ...]]:
    """Return the path of the template, the file to render, and the command that does it."""
    template = build_template(value)
    text = json.dumps(value, sort_keys=True)
    command = (sys.executable, "-P", "-m", "serfmp", "render", "-handler", f"-template={text}")
    return template.source, template.destination, command


def _directory(value: object) -> str:
    path = read_text(value)
    if path and not os.path.isdir(path):  # noqa: PTH112  Path.is_dir raises for a path that cannot be searched
        raise UserError(f"there is no directory '{path}'")
    return path


_NO_COMMAND: Final = "what to run is missing: a shell line, or a list with a program and its arguments"
_CHECKS: Final[dict[str, Callable[[Any], Any]]] = {
    "name": read_text,
    "on": _patterns,
    "run": _command,
    "render": _render,
    "cwd": _directory,
    "env": lambda value: None if value == "inherit" else read_texts(value),
    "env_file": read_text,
    "nice": _whole(0, NICE_MAX),
    "limits": lambda value: read_object(
        value, {"address_space": _size(2**62), "cpu_seconds": _whole(0, 2**31), "open_files": _whole(0, 2**31)}
    ),
    "output": lambda value: read_object(value, {"limit": _size(OUTPUT_MAX), "separate": read_flag}),
    "report_errors": read_flag,
    "timeout": read_seconds,
    "grace": read_seconds,
    "order": _choice(Order),
    "concurrency": _whole(1, CONCURRENCY_MAX),
    "queue": lambda value: read_object(value, {"limit": _whole(1, QUEUE_MAX), "policy": _choice(Overflow)}),
    "retries": _whole(0, RETRIES_MAX),
    "backoff": read_seconds,
}
"""The options of a handler, each with a function that checks its value."""
