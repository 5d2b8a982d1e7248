"""`serfmp members`.

An invalid format is reported after the request, and the warning about `-role` before anything else, as in Serf.
"""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING, Any, Final

from serfmp.cli.connection import connect, connected, explained, rpc_flags
from serfmp.cli.flags import command, flag, format_flag, parse_tags, switch
from serfmp.cli.output import accept_interrupts, complain, flush, iso_time, say, show, table
from serfmp.client import ClientError
from serfmp.errors import UserError, suggestion
from serfmp.escaping import json_text, visible
from serfmp.wire.address import join_host_port

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from serfmp.client import Member

STATUSES: Final = ("alive", "leaving", "left", "failed")
COLUMNS: Final = ("name", "address", "status", "tags", "protocol", "protocol_min", "protocol_max")


@command(
    "members [options]",
    switch("detailed", "Also show protocol versions. For -format=text."),
    format_flag(),
    flag("name=<regexp>", "Only members whose name matches."),
    flag("role=<regexp>", "Deprecated: use -tag role=<regexp>."),
    flag("status=<regexp>", "Only members whose status matches: alive, leaving, left, failed."),
    flag(
        "tag <key>=<regexp>",
        "Only members whose tag matches. A missing tag counts as empty. Can be repeated.",
        many=True,
    ),
    switch(
        "watch", "Print all members, then a line for each change (a JSON object with -format=json), until interrupted."
    ),
    *rpc_flags(),
    examples=["serfmp members -status=alive -tag role=web", "serfmp members -watch -format=json"],
)
def run(values: dict[str, Any], _words: list[str]) -> None:
    """List the members that the agent knows. Filters are RE2 expressions that must match the whole value. A member is
    shown if all filters match.
    """
    tags = parse_tags(values["tag"])
    if values["role"]:
        say("Deprecation warning: 'Role' has been replaced with 'Tags'")
        tags["role"] = values["role"]
    status = values["status"]
    if status.isalpha() and status not in {*STATUSES, "none"}:
        raise UserError(f"Unknown status: {status}{suggestion(status.lower(), STATUSES)}")
    if values["watch"]:
        _watch(values, tags)
        return
    with connected(values) as client, explained("Error retrieving members"):
        found = client.members_filtered(name=values["name"], status=status, tags=tags)
    if status and not status.isalpha() and not found:
        from serfmp.filters import member_filter  # only here, because the import takes longer than the request

        if not any(map(member_filter(status).matches, (*STATUSES, "none"))):
            raise UserError(f"Unknown status: {status}")
    members = sorted(found, key=lambda member: member.name)
    if values["format"] == "text":
        say(table(_row(member, detailed=values["detailed"]) for member in members))
        return
    maps = [_map(member) for member in members]
    show(values["format"], {"members": maps or None}, COLUMNS, [_cells(member) for member in members], maps)


def _watch(values: dict[str, Any], tags: dict[str, str]) -> None:
    """Print all members that match, then each change, until interrupted. Only the first connection must succeed."""
    from serfmp.client.watch import MemberWatch

    if values["format"] not in {"text", "json", "jsonl"}:
        raise UserError(f"-watch has the formats text and json, not {values['format']}")
    matches = _selector(values["name"], values["status"], tags)
    accept_interrupts()
    is_lost = False
    with contextlib.closing(MemberWatch(lambda: connect(values))) as watch:
        with explained("Error connecting to Serf agent"):
            watch.connect()
        while True:
            with contextlib.suppress(ClientError):  # `wait` connects again
                for change in watch.refresh():
                    member = change.after or change.before
                    if member is None or not matches(member):
                        continue
                    if values["format"] == "text":
                        row = [f"{change.kind:13}", *_row(member, detailed=values["detailed"])]
                        say("  ".join([time.strftime("%Y/%m/%d %H:%M:%S"), *row]))
                    else:
                        say(json_text({"time": iso_time(time.time()), "event": change.kind, "member": _map(member)}))
            flush()
            watch.wait()
            if is_lost != (watch.error is not None):
                is_lost = not is_lost
                complain(f"Connection lost, trying again: {watch.error}" if is_lost else "Connected again")


def _selector(name: str, status: str, tags: Mapping[str, str]) -> Callable[[Member], bool]:
    """Return a function that selects the same members as the agent does. Raise `UserError` for invalid expressions."""
    from serfmp.filters import member_filter

    by_field = {field: member_filter(text) for field, text in (("name", name), ("status", status)) if text}
    by_tag = {key: member_filter(text) for key, text in tags.items()}
    return lambda member: (
        all(found.matches(getattr(member, field)) for field, found in by_field.items())
        and all(found.matches(member.tags.get(key, "")) for key, found in by_tag.items())
    )


def _row(member: Member, *, detailed: bool) -> list[str]:
    tags = ",".join(f"{key}={value}" for key, value in sorted(member.tags.items()))
    row = [visible(member.name), join_host_port(member.address, member.port), visible(member.status), visible(tags)]
    if detailed:
        row += [
            f"Protocol Version: {member.delegate_cur}",
            f"Available Protocol Range: [{member.delegate_min}, {member.delegate_max}]",
        ]
    return row


def _cells(member: Member) -> list[Any]:
    address = join_host_port(member.address, member.port)
    versions = [member.delegate_cur, member.delegate_min, member.delegate_max]
    return [member.name, address, member.status, member.tags, *versions]


def _map(member: Member) -> dict[str, Any]:
    return {
        "name": member.name,
        "addr": join_host_port(member.address, member.port),
        "port": member.port,
        "tags": dict(sorted(member.tags.items())),
        "status": member.status,
        "protocol": {"max": member.delegate_max, "min": member.delegate_min, "version": member.delegate_cur},
    }
