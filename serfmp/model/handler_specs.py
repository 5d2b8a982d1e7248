"""Event handlers: which events they want, what they run and how. Parses both forms of the configuration.

The string form is Serf's:

    handler = script | filters "=" script          split at the first "="
    filters = filter *( "," filter )               nothing before "=" means "*"
    filter  = "*" | KIND | "user" | "query" | "user:" name | "query:" name | "value" | "value:" prefix
            | "rollout:" name

Nothing is trimmed, and names match exactly. The script runs once for each matching filter: `user,*=x` runs `x` twice.
Retained values and rollouts are additions to Serf's grammar, and `*` does not match them.

The object form has a list of filters, `on`, and a command, `run`, a template, `render`, or a function, `python`; the
handler runs once per event, even if several filters match. `serfmp.model.run_policy` declares the other keys. An error
message lists all mistakes, each with its place.
"""

import sys
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property
from typing import Annotated, Final, Self

import msgspec
from msgspec import structs

from serfmp.bound import Bound
from serfmp.digest import short_digest
from serfmp.errors import UserError, suggestion
from serfmp.model.events import Event, EventKind, MemberEvent, ValueChanged
from serfmp.model.objects import Option, build, read_object, read_text, read_texts, readers
from serfmp.model.run_policy import DEFAULT, DEFAULT_QUEUE, HOST_KEYS, Order, Overflow, QueuePolicy, RunPolicy
from serfmp.model.template import build_template

HANDLERS_LIMIT: Final[Annotated[int, Bound("the start or the reload fails", process="supervisor")]] = 1024
"""Maximum number of handlers."""

HANDLERS_SIZE_LIMIT: Final[Annotated[int, Bound("the start or the reload fails", process="supervisor")]] = (
    4 * 1024 * 1024
)
"""Maximum number of bytes of all handlers as JSON. The supervisor sends them to other processes in one frame."""

_KINDS: Final = {kind.label: kind for kind in EventKind}
_NAMED: Final = frozenset({EventKind.USER, EventKind.QUERY, EventKind.VALUE})

HandlerEvent = Event | ValueChanged
"""What a handler runs for."""


class Pattern(msgspec.Struct, frozen=True, omit_defaults=True):
    """A filter of events."""

    kind: EventKind | None = None
    """None: every kind except values."""
    name: str = ""
    """Name of the user event or query, or the beginning of the keys of values; empty: any."""
    is_for_rollouts: bool = False
    """Whether only a rollout runs the handler, and no plain query of that name."""

    def matches(self, event: HandlerEvent) -> bool:
        """Return whether the handler wants the event."""
        if isinstance(event, ValueChanged):
            return self.kind is EventKind.VALUE and event.name.startswith(self.name)
        if self.kind is None:
            return True
        if self.kind is not event.kind or self.is_for_rollouts:
            return False
        return isinstance(event, MemberEvent) or self.name in {"", event.name}

    def __str__(self) -> str:
        if self.is_for_rollouts:
            return f"rollout:{self.name}"
        label = "*" if self.kind is None else self.kind.label
        return f"{label}:{self.name}" if self.name else label


MEMBER_KINDS: Final = tuple(kind for kind in EventKind if kind not in _NAMED)
_MEMBER_EVENTS: Final = tuple(map(Pattern, MEMBER_KINDS))
"""Default filters of handlers that render a file."""


class Command(msgspec.Struct, frozen=True, tag="command"):
    """The action of a handler that runs a script."""

    words: str | tuple[str, ...]
    """A line for `/bin/sh -c`, or a program and its arguments."""

    @property
    def text(self) -> str:
        """The command as one string."""
        return self.words if isinstance(self.words, str) else " ".join(self.words)


class Render(Command, frozen=True, tag="render"):
    """The action of a handler that writes a file. Its command gets the address and the token of the agent's RPC."""

    template: str
    destination: str


DEFAULT_STATUSES: Final = ((200, 399),)


class Tls(msgspec.Struct, frozen=True):
    """How an HTTPS check verifies its server."""

    authorities: str = ""
    """Path of a file with the trusted certificates; empty: those of the system."""
    server_name: str = ""
    """Empty: the host of the check."""
    verifies: bool = True


class SocketProbe(msgspec.Struct, frozen=True, tag="probe"):
    """The action of a health check that connects to its service."""

    path: str = ""
    """Path of the HTTP request; empty for a TCP check."""
    host: str = ""
    """Empty: the advertised address of the agent."""
    port: int = 0
    """0: the port of the service."""
    statuses: tuple[tuple[int, int], ...] = DEFAULT_STATUSES
    """The ranges of HTTP statuses that pass, each with its lowest and highest."""
    headers: tuple[tuple[str, str], ...] = ()
    """Names and values. The values may be secrets."""
    tls: Tls | None = None

    @property
    def text(self) -> str:
        """The action as one string."""
        address = f"[{self.host}]" if ":" in self.host else self.host
        address += f":{self.port}" if self.port else ""
        if not self.path:
            return f"tcp {address}".rstrip()
        if address or self.tls:
            return f"http {'https' if self.tls else 'http'}://{address}{self.path}"
        return f"http {self.path}"


class PythonCall(msgspec.Struct, frozen=True, tag="python"):
    """The action of a handler that is a Python function."""

    module: str
    """The path of a file, or the name of a module."""
    function: str

    @property
    def text(self) -> str:
        """The action as one string."""
        return f"{self.module}:{self.function}"


Action = Command | Render | SocketProbe | PythonCall
"""What a handler does. Each kind has an executor in `serfmp.events.executors`."""


class HandlerSpec(msgspec.Struct, frozen=True, omit_defaults=True, dict=True):
    """An event handler."""

    patterns: tuple[Pattern, ...]
    action: Action
    name: str = ""
    is_object: bool = False
    """Whether it was given in object form."""
    run: RunPolicy = DEFAULT
    queue: QueuePolicy = DEFAULT_QUEUE
    occurrence: int = 0
    """Number of equal handlers before this one in the configuration."""

    @cached_property
    def identity(self) -> str:
        """The name, or a digest of all fields. A reload that does not change the handler does not change it either."""
        if self.name:
            return self.name
        digest = short_digest(_to_json(self.to_plain()).encode())
        return f"{digest}.{self.occurrence}" if self.occurrence else digest

    @cached_property
    def title(self) -> str:
        """The name that users see: its name, or else its command."""
        return self.name or self.action.text

    @property
    def command(self) -> str | tuple[str, ...]:
        """The command of its script; empty if its action is no script."""
        return self.action.words if isinstance(self.action, Command) else ""

    @property
    def template(self) -> str:
        """Path of the template if the handler renders a file, otherwise empty."""
        return self.action.template if isinstance(self.action, Render) else ""

    def runs(self, event: HandlerEvent) -> int:
        """Return how many times the handler runs for the event."""
        matching = 0
        for pattern in self.patterns:
            if pattern.matches(event):
                matching += 1
        return min(matching, 1) if self.is_object or isinstance(event, ValueChanged) else matching

    def renders_after(self, event: ValueChanged) -> bool:
        """Return whether it renders a file that a value may change. With the default filters, any value may."""
        return bool(self.template) and (self.patterns == _MEMBER_EVENTS or bool(self.runs(event)))

    def withholds_secrets(self, *, from_all: bool) -> bool:
        """Return whether its scripts lack the variables that look like secrets. `from_all`: `withhold_secrets`."""
        return self.run.environment is None and (self.is_object or from_all)

    def to_plain(self) -> dict[str, object]:
        """Return a map that frames can carry."""
        plain: dict[str, object] = msgspec.to_builtins(self)
        return plain

    @classmethod
    def from_plain(cls, plain: Mapping[str, object]) -> Self:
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
    size = sum(len(_to_json(spec.to_plain())) for spec in specs)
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
        pattern = parse_pattern(found, allows_values=True)
        if pattern is None:
            similar = suggestion(found.partition(":")[0], _KINDS)
            raise UserError(f"Invalid event script: Event '{found}' invoking '{script}'{similar}")
        patterns.append(pattern)
    return HandlerSpec(tuple(patterns), Command(script))


def parse_pattern(text: str, *, allows_values: bool = False) -> Pattern | None:
    """Return the filter that a string describes, or None if it is no filter. Only handlers have values and rollouts."""
    if text == "*":
        return Pattern()
    label, colon, name = text.partition(":")
    if label == "rollout" and name and allows_values:
        return Pattern(EventKind.QUERY, name, is_for_rollouts=True)
    kind = _KINDS.get(label)
    if kind is None or (colon and kind not in _NAMED) or (kind is EventKind.VALUE and not allows_values):
        return None
    return Pattern(kind, name)


# --- objects ----------------------------------------------------------------------------------------------------------


def parse_object(value: object) -> HandlerSpec:
    """Return the handler of a configuration object. Raise `UserError` as `read_object` does."""
    found = read_object(value, _CHECKS, find_faults=_find_faults)
    head = build(_Head, found)
    forms = ["object", str(found.get("order"))]
    patterns, name = head.on or (Pattern(),), head.name
    if head.render:
        forms.append("render")
        patterns, name = head.on or _MEMBER_EVENTS, name or f"render {head.render.destination}"
    run, queue = build(RunPolicy, found, *forms), build(QueuePolicy, found, *forms)
    return HandlerSpec(patterns, head.render or head.python or head.run, name, True, run, queue)


def _find_faults(found: Mapping[str, object], given: Collection[str]) -> Iterator[str]:
    """Yield a line for each pair of options that do not fit together."""
    is_template, queue = "render" in given, build(QueuePolicy, found)
    if queue.order is Order.AGENT and queue.concurrency != 1:
        yield ".concurrency: with order 'agent' it is 1"
    if queue.overflow is Overflow.COALESCE:
        patterns = build(_Head, found).on if is_template or "on" in given else (Pattern(),)
        if any(pattern.kind not in MEMBER_KINDS for pattern in patterns):
            yield ".queue.policy: coalesce is for member events only; 'on' also lets others through"
    if is_template and "run" in given:
        yield ".render: a handler has either 'run' or 'render'"
    if "python" in given:
        yield from (f".python: a handler has either '{key}' or 'python'" for key in ("run", "render") if key in given)
        if found.get("output.separate") is False:
            yield ".output.separate: what a function prints is always separate from its response"
    else:
        yield from (f".{key}: only a handler with 'python' has this key" for key in HOST_KEYS if found.get(key))
        if not is_template and "run" not in given:
            yield f".run: {_NO_COMMAND}"


def _patterns(value: object) -> tuple[Pattern, ...]:
    texts = read_texts(value)
    patterns = [parse_pattern(text, allows_values=True) for text in texts]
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


def read_command(value: object) -> Command:
    """Return the action of a shell line or of a list of words. Raise `UserError`."""
    if isinstance(value, list):
        words = read_texts(value)
        if not words or not words[0]:
            raise UserError("the list is empty or names no program")
        return Command(words)
    if not read_text(value).strip():
        raise UserError(_NO_COMMAND)
    return Command(str(value))


def read_python(value: object) -> PythonCall:
    """Return the action of `MODULE:FUNCTION`. Raise `UserError`. Nothing is imported."""
    module, _, function = read_text(value).rpartition(":")
    if not module or not function.isidentifier():
        raise UserError(f"'{value}' names no function; write package.module:function or /path/file.py:function")
    return PythonCall(module, function)


def _to_json(value: object) -> str:
    import json  # an agent without handlers and files does not need it

    return json.dumps(value, sort_keys=True)


def _render(value: object) -> Render:
    template = build_template(value)
    text = _to_json(value)
    words = (sys.executable, "-P", "-m", "serfmp", "render", "-handler", f"-template={text}")
    return Render(words, template.source, template.destination)


class _Head(msgspec.Struct):
    """The keys of a handler that say what it does, and for which events."""

    name: Annotated[str, Option(read_text)] = ""
    on: Annotated[tuple[Pattern, ...], Option(_patterns)] = ()
    run: Annotated[Command, Option(read_command)] = Command("")
    render: Annotated[Render | None, Option(_render)] = None
    python: Annotated[PythonCall | None, Option(read_python)] = None


_NO_COMMAND: Final = "what to run is missing: a shell line, or a list with a program and its arguments"
_CHECKS: Final = readers(_Head, RunPolicy, QueuePolicy)
