"""The invocations of handler scripts: their environment, their standard input, and the order in which they run.

Text becomes bytes with surrogateescape, so names and tags that are not UTF-8 reach the script as they were gossiped. An
environment cannot hold a value with a NUL byte: the variable is left out, and the log names it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import chain
from typing import Final

import msgspec

from serfmp.escaping import escape
from serfmp.model.events import Event, MemberEvent, QueryReceived
from serfmp.model.handler_specs import HandlerSpec
from serfmp.model.members import Member
from serfmp.model.run_policy import Order
from serfmp.wire.address import to_text
from serfmp.wire.errors import WireError

_NOT_A_NAME: Final = re.compile("[^A-Z0-9_]")
_BREAK: Final = re.compile(r"[\t-\r\x1c-\x1e\x85\u2028\u2029]")

_OVERHEAD: Final = 64
"""Approximate size in bytes of an invocation without its input."""


class ScriptInput(msgspec.Struct):
    """What all handlers of one event get."""

    event: str
    """Kind and name of the event, such as `member-join` or `user:deploy`."""
    environment: dict[str, str]
    """Variables in addition to those of the agent."""
    stdin: bytes
    deadline: float = 0.0
    """Time of the monotonic clock after which no script starts for the query; 0: no deadline."""
    query: tuple[int, int] | None = None
    """Lamport time and ID of the query that the output answers."""
    number: int = 0
    """The key of the input in the ledger."""
    users: int = 0
    """Number of unfinished invocations with this input."""
    stored_size: int = 0
    """Bytes that it takes in the ledger."""

    @property
    def kind(self) -> str:
        """Kind of the event, such as `member-join` or `user`."""
        return self.event.partition(":")[0]


class Invocation(msgspec.Struct):
    """One event for one handler, until the last attempt has ended."""

    number: int
    """Unique for the life of the agent. Later invocations of the same worker have higher numbers."""
    spec: HandlerSpec
    """The handler as it was when the event came."""
    lane: str
    """Order key: see `serfmp.events.lanes`."""
    group: str
    inputs: list[ScriptInput]
    """One input, or those of several events with the queue policy `coalesce`. Only their standard input differs."""
    size: int
    """Approximate size in bytes."""
    attempt: int = 0
    """Number of earlier attempts."""
    retry_at: float = 0.0
    """Time of the monotonic clock before which it must not run again."""
    variables: dict[bytes, bytes] | None = None
    """Variables of the handler's `env_file` for the next run; None until they have been read."""

    @property
    def given(self) -> ScriptInput:
        """The first input."""
        return self.inputs[0]

    @property
    def stdin(self) -> bytes:
        """Standard input."""
        return self.inputs[0].stdin if len(self.inputs) == 1 else b"".join(part.stdin for part in self.inputs)


def create_invocation(number: int, spec: HandlerSpec, event: Event, given: ScriptInput) -> Invocation:
    """Return the invocation of a handler for an event. Queries have lanes and groups of their own."""
    is_query = isinstance(event, QueryReceived)
    group = f"{'query' if is_query else 'event'} {spec.identity}"
    match spec.queue.order:
        case Order.HANDLER:
            lane = group
        case Order.AGENT:
            lane = "query" if is_query else "agent"
        case Order.EVENT:
            lane = f"{group} {given.event}"
        case Order.NODE:
            name = event.members[0].name if isinstance(event, MemberEvent) and len(event.members) == 1 else ""
            lane = f"{group} {name}"
        case _:
            lane = f"{group} {number}"
    size = _OVERHEAD + len(lane) + len(given.stdin) + sum(map(len, chain.from_iterable(given.environment.items())))
    return Invocation(number, spec, lane, group, [given], size)


def script_input(event: Event, node: str, tags: Mapping[str, str]) -> tuple[ScriptInput, list[str]]:
    """Return the input of an event's handlers, and the names of the variables that cannot be passed.

    `node` and `tags` are those of the local node.
    """
    kind = name = event.kind.label
    values = {"SERF_EVENT": kind, "SERF_SELF_NAME": node, "SERF_SELF_ROLE": tags.get("role", "")}
    values.update((f"SERF_TAG_{variable_name(key)}", tags[key]) for key in sorted(tags))
    deadline, query = 0.0, None
    if isinstance(event, MemberEvent):
        stdin = b"".join(map(member_line, event.members))
    else:
        name = f"{kind}:{event.name}"
        values["SERF_USER_EVENT" if kind == "user" else "SERF_QUERY_NAME"] = event.name
        values[f"SERF_{kind.upper()}_LTIME"] = str(event.ltime)
        stdin = event.payload if not event.payload or event.payload.endswith(b"\n") else event.payload + b"\n"
    if isinstance(event, QueryReceived):
        deadline, query = event.deadline, (event.ltime, event.id)
    rejected = [variable for variable, value in values.items() if "\0" in value]
    for variable in rejected:
        del values[variable]
    return ScriptInput(name, values, stdin, deadline, query), rejected


def variable_name(tag: str) -> str:
    """Return the name of a tag in a variable: `DATA_CENTER` for `data-center`."""
    # As in Serf, `ß` becomes `_`, not `SS`.
    upper = "".join(capital if len(capital := character.upper()) == 1 else "_" for character in tag)
    return _NOT_A_NAME.sub("_", upper)


def member_line(member: Member) -> bytes:
    """Return the line of a member: name, address, role and tags, separated by tabs.

    Serf lists tags in random order; here they are sorted. In names and tags, tabs and all characters that some program
    may take for the end of a line are escaped, so that no member can forge the line of another.
    """
    tags = ",".join(f"{key}={member.tags[key]}" for key in sorted(member.tags))
    try:
        address = to_text(member.address)
    except WireError:
        address = f"?{member.address.hex()}" if member.address else "<nil>"
    fields = (_escaped(member.name), address, _escaped(member.tags.get("role", "")), _escaped(tags))
    return ("\t".join(fields) + "\n").encode(errors="surrogateescape")


def _escaped(text: str) -> str:
    return text if text.isprintable() else _BREAK.sub(lambda found: escape(found[0]), text)
