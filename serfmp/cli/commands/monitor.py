"""`serfmp monitor`: streams log lines and events. As in Serf, event fields are printed in Go syntax.

The command escapes log lines itself, because Serf agents send them unescaped.

The exit code is 0 after an interrupt, and 1 if the agent stops.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import click

from serfmp.cli import Plain
from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, connected, explained, rpc_options
from serfmp.cli.flags import offer
from serfmp.cli.output import accept_interrupts, flush, say
from serfmp.client import ClientError, Event, Member, MemberEvent, UserEvent
from serfmp.text.escaping import escape, log_text
from serfmp.wire.address import from_text

_SHORT_MAX: Final = 127
"""Largest number that MessagePack encodes in one byte. Serf's client prints larger ones in hexadecimal."""


@click.command("monitor", cls=Command, of_serf=True, examples=["serfmp monitor -log-level=debug"])
@click.option(
    "-log-level",
    metavar="info",
    default="INFO",
    shell_complete=offer(("trace", "debug", "info", "warn", "err")),
    help="Minimum level to print: trace, debug, info, warn or err.",
)
@rpc_options
def run(rpc: RpcOptions, log_level: str) -> int:
    """Stream the agent's log and incoming events until interrupted, starting with recent log lines."""
    accept_interrupts()
    with connected(rpc) as client:
        with explained("Error starting stream"):
            stream = client.stream("*")
        with explained("Error starting monitor"):
            monitor = client.monitor(log_level)
        try:
            for item in client.either(stream, monitor):
                say(log_text(item) if isinstance(item, str) else describe_event(item))
                if not monitor.queue:
                    flush()
        except ClientError:
            say("\nRemote side ended the monitor! This usually means that the\nremote side has exited or crashed.")
            return 1
        except KeyboardInterrupt:
            return 0
    return 0


def describe_event(event: Event) -> str:
    """Return an event as `serf monitor` prints it."""
    fields: dict[str, Plain]
    if isinstance(event, MemberEvent):
        fields = {"Event": event.kind, "Members": [_fields(member) for member in event.members]}
    else:
        fields = {"LTime": event.ltime, "Name": event.name, "Payload": event.payload}
        if isinstance(event, UserEvent):
            fields = {"Coalesce": event.coalesce, "Event": "user", **fields}
        else:
            fields = {"Event": "query", "ID": event.id, **fields}
    return "\n".join(["Event Info:", *(f"\t{name}: {in_go(value, 'byte')}" for name, value in fields.items())])


def in_go(value: Plain, byte: str = "uint8") -> str:
    """Format a value in Go syntax. `byte` selects `[]byte` or `[]uint8` for top-level bytes."""
    match value:
        case bool():
            return "true" if value else "false"
        case int():
            return str(value) if value <= _SHORT_MAX else f"{value:#x}"
        case bytes():
            return f"[]{byte}{{{', '.join(f'{number:#x}' for number in value)}}}" if value else "<nil>"
        case Mapping():
            items = ", ".join(f"{in_go(key)}:{in_go(item)}" for key, item in value.items())
            return f"map[interface {{}}]interface {{}}{{{items}}}"
        case list():
            return f"[]interface {{}}{{{', '.join(map(in_go, value))}}}"
    return f'"{"".join(map(_quoted, str(value)))}"'


def _quoted(character: str) -> str:
    if character in '"\\':
        return f"\\{character}"
    return character if character.isprintable() else escape(character)


def _fields(member: Member) -> dict[str, Plain]:
    return {
        "Addr": from_text(member.address) if member.address else b"",
        "DelegateCur": member.delegate_cur,
        "DelegateMax": member.delegate_max,
        "DelegateMin": member.delegate_min,
        "Name": member.name,
        "Port": member.port,
        "ProtocolCur": member.protocol_cur,
        "ProtocolMax": member.protocol_max,
        "ProtocolMin": member.protocol_min,
        "Status": member.status,
        "Tags": dict(sorted(member.tags.items())),
    }
