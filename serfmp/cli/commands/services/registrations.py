"""The operations of `serfmp services` that register instances with the agent, and change them.

A service may have the same name as an operation. So the first argument selects an operation only if there is a second
argument, or a flag that plain `serfmp services` does not accept.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

import click

from serfmp.cli import Plain
from serfmp.cli.command import Command, Group, Operation, flags_of
from serfmp.cli.commands.services.owner import owner
from serfmp.cli.connection import RpcOptions, connected, explained, rpc_options
from serfmp.cli.flags import Line, UsageError, boolean, format_flag, integer, offer, offer_paths, split_flag, switch
from serfmp.cli.names import registered_ids
from serfmp.cli.output import complain, fitted_table, say, show, table, tell
from serfmp.client import AgentError
from serfmp.client.advice import suggest
from serfmp.errors import UserError, suggestion
from serfmp.model.stats import AgentStats
from serfmp.text.escaping import visible

if TYPE_CHECKING:
    from serfmp.client import Client, RegisteredService

COLUMNS: Final = ("id", "service", "address", "port", "state", "notes")

_HELP: Final = (
    "All operations except owner require an agent with -registration. An operation name with no argument or flag is "
    "treated as a service name."
)

_EXAMPLES: Final = (
    "serfmp services owner web nightly-report && ./nightly-report",
    "serfmp services register web -port=8080 -tag=v2 -http=/health",
    "serfmp services register -file=web.json",
    "serfmp services heartbeat worker",
    'serfmp services maintenance web -reason="new index"',
    "serfmp services deregister web",
    "serfmp services -registered",
)

_CHECK_KINDS: Final = ("http", "tcp", "ttl")

_id_argument = click.argument("id", shell_complete=registered_ids)
_file_flag = click.option(
    "-file",
    metavar="path",
    shell_complete=offer_paths,
    help="With register and deregister: a JSON or TOML file with a service or a 'services' list; - for standard input.",
)


@click.command("register", cls=Operation, acts=True)
@click.option("-port", metavar="8080", type=integer, help="With register: the instance's port.")
@click.option("-id", metavar="web-1", help="With register: the instance's ID, unique on the node. Default: the name.")
@click.option("-address", metavar="host", help="With register: the instance's address. Default: the node's address.")
@click.option("-tag", "tags", metavar="text", multiple=True, help="With register: a tag. Can be repeated.")
@click.option("-meta", metavar=" key=value", multiple=True, help="With register: instance metadata. Can be repeated.")
@click.option("-http", metavar="/health", help="With register: add an HTTP check of this path or URL.")
@switch("-tcp", help="With register: add a TCP check.")
@click.option("-ttl", metavar="30s", help="With register: the instance fails if it sends no heartbeat for this long.")
@click.option("-every", metavar="2s", help="With -http and -tcp: the check interval.")
@click.option(
    "-remove-after", metavar="10m", help="With a check: remove the instance after it has failed for this long."
)
@_file_flag
@rpc_options
@click.argument("name", required=False)
def _register(rpc: RpcOptions, name: str | None, file: str | None, **flags: Any) -> None:
    """Register a service instance, or replace the one with the same ID. Registrations survive agent restarts."""
    given = {key: value for key, value in flags.items() if value not in {None, ()} and value is not False}
    if (name is None) == (file is None) or (file is not None and given):
        raise UsageError("Expected: serfmp services register NAME [options], or serfmp services register -file=PATH")
    if name is not None and not given and name.endswith((".json", ".toml", ".hcl")):
        raise UsageError(f"{name} looks like a file", flags=[f"-file={name}"], words=["register"])
    services = [_from_flags(name, given)] if name is not None else _read_file(str(file))
    with _connected(rpc) as client, explained("Error registering"):
        ids: list[str] = []
        for service in services:
            done = f" ({', '.join(ids)} registered successfully)" if ids else ""
            with explained(f"Error registering {service.get('id') or service['name']}{done}"):
                ids.append(client.register_service(service))
        client.await_announcement()
        for row in client.registrations():
            if row.id in ids:
                tell(visible(f"Registered {row.id}{_describe_wait(row)}"))


@click.command("deregister", cls=Operation, acts=True)
@_file_flag
@rpc_options
@click.argument("words", metavar="ID", nargs=-1, shell_complete=registered_ids)
def _deregister(rpc: RpcOptions, file: str | None, words: tuple[str, ...]) -> None:
    """Remove the instances with these IDs."""
    if bool(words) == (file is not None):
        raise UsageError("Expected: serfmp services deregister ID..., or with -file=PATH")
    ids = words or [service.get("id") or service["name"] for service in _read_file(str(file))]
    with _connected(rpc) as client, explained("Error deregistering"):
        rows = client.registrations()
        known = {row.id for row in rows}
        for id in words:
            if id not in known:
                _refuse_unless_absent(client, id, rows)
        for id in ids:
            client.deregister_service(id)
            # No error, so that a script can stop a service twice.
            tell(visible(f"Deregistered {id}" if id in known else f"{id} was not registered{suggestion(id, known)}"))
        if not known.issuperset(ids):
            complain("Hint: deregister looked only at this agent. For an instance on another node, run it there.")
        client.await_announcement()


@click.command("heartbeat", cls=Operation, acts=True)
@click.option(
    "-state",
    metavar="passing",
    default="passing",
    shell_complete=offer(("passing", "warning", "critical")),
    help="With heartbeat: passing, warning or critical.",
)
@click.option("-output", metavar="text", default="", help="With heartbeat: a note shown by serfmp services.")
@rpc_options
@_id_argument
def _heartbeat(rpc: RpcOptions, id: str, state: str, output: str) -> None:
    """Renew the -ttl check of the instance with this ID."""
    with _connected(rpc) as client, explained("Error sending the heartbeat"):
        client.heartbeat(id, state, output)


@click.command("maintenance", cls=Operation, acts=True)
@click.option("-reason", metavar="text", default="", help="With maintenance: why the instance is out of service.")
@switch("-end", help="With maintenance: turn maintenance mode off.")
@rpc_options
@_id_argument
def _maintenance(rpc: RpcOptions, id: str, reason: str, end: bool) -> None:
    """Put the instance with this ID into maintenance mode, taking it out of rotation."""
    if end and reason:
        raise UsageError("-reason cannot be combined with -end.")
    with _connected(rpc) as client, explained("Error changing maintenance mode"):
        if end:
            client.end_maintenance(id)
        else:
            client.begin_maintenance(id, reason)
        client.await_announcement()
    tell(visible(f"{id} is out of maintenance" if end else f"{id} is in maintenance; use -end to return it to service"))


@click.command("registered", cls=Operation, hidden=True)
@switch("-registered", expose_value=False, help="List this node's registrations and their checks.")
@format_flag()
@rpc_options
def _registered(rpc: RpcOptions, form: str) -> None:
    with _connected(rpc) as client, explained("Error listing the registrations"):
        rows = client.registrations()
    cells: list[list[Plain]] = [[row.id, row.name, row.address, row.port, _state(row), _notes(row)] for row in rows]
    if form != "text":
        maps = [_map(row) for row in rows]
        show(form, {"registrations": maps}, COLUMNS, cells, maps)
    elif rows:
        lines = [COLUMNS, *([visible(str(cell or "-")).replace("|", "¦") for cell in line] for line in cells)]
        say(fitted_table(lines, texts=["notes"]) or table(lines))
    else:
        say("No instance is registered with this agent.")


class _Services(Group):
    """The `serfmp services` command group, which lists instances by default."""

    def choose(self, line: Line) -> tuple[click.Command | None, list[str]]:
        """Return the subcommand that `line` selects, and its arguments. Raise `UsageError` for unexpected arguments."""
        listing = self.commands["services"]
        values = {name: value for name, _equals, value in map(split_flag, line.flags)}
        if boolean(values.get("registered", False)):
            if line.words:
                raise UsageError("-registered lists all registrations, and takes no arguments.", words=())
            return _registered, line.words
        is_listing = len(line.words) < 2 and values.keys() <= {"registered", *flags_of(listing)}
        operation, words = (listing, line.words) if is_listing else self.find_operation(line.words)
        is_misspelled = operation is listing and len(words) > 1 and suggestion(words[0], self.operation_names())
        return None if is_misspelled else operation, words


def with_operations(listing: Command) -> Command:
    """Build the `serfmp services` command group, with `listing` as its default subcommand."""
    listing.hidden = True
    return _Services(
        "services",
        commands=[listing, _registered, owner, _register, _deregister, _heartbeat, _maintenance],
        usage="[options] [name | operation ...]",
        uses_stderr=True,
        examples=[*listing.examples, *_EXAMPLES],
        help=f"{listing.help}\n\n{_HELP}",
    )


def _connected(rpc: RpcOptions) -> Client:
    """Connect to the agent. Raise `UserError` for a Serf agent, which would log registration as an unknown command."""
    client = connected(rpc)
    # A token that only registers may not read the statistics, and only serfmp has such tokens.
    with explained("Error connecting to Serf agent"), suppress(AgentError):
        if AgentStats(client.stats()).is_serf:
            client.close()
            raise UserError("This is a Serf agent, which does not support registration")
    return client


def _from_flags(name: str, given: dict[str, Any]) -> dict[str, Any]:
    """Return the service that the flags describe. The agent checks the values."""
    service = {"name": name} | {key: given[key] for key in ("id", "port", "address", "tags") if key in given}
    for pair in given.get("meta", ()):
        if "=" not in pair:
            raise UserError(f"Invalid -meta: {pair!r} is not key=value")
    service["meta"] = dict(pair.split("=", 1) for pair in given.get("meta", ()))
    checks: list[dict[str, Any]] = [{kind: given[kind]} for kind in _CHECK_KINDS if kind in given]
    probes = [check for check in checks if "ttl" not in check]
    if "every" in given and not probes:
        raise UsageError("-every needs -http or -tcp.")
    if "remove_after" in given and not checks:
        raise UsageError("-remove-after needs -http, -tcp or -ttl.")
    for key, takers in ("every", probes), ("remove_after", checks):
        for check in takers if key in given else ():
            check[key] = given[key]
    return service | {"checks": checks}


def _read_file(path: str) -> list[dict[str, Any]]:
    from serfmp.cli.commands.services.registration_files import read_services

    def warn(text: str) -> None:
        complain(visible(f"Warning: {text}"))

    return read_services(path, warn)


def _refuse_unless_absent(client: Client, id: str, rows: tuple[RegisteredService, ...]) -> None:
    """Raise `UserError` if `id` is a service name rather than an instance ID, or is defined in the configuration."""
    if meant := [row.id for row in rows if row.name.lower() == id.lower()]:
        raise UserError(f"{id} is a service name; deregister takes instance IDs: {', '.join(meant)}")
    client.await_announcement()  # an instance that was just deregistered is still in the list
    try:
        report = client.service_report()
    except AgentError:  # a token that only registers
        return
    if any(instance.node == report.node and instance.id == id for instance in report.instances):
        raise UserError(f"{id} is defined in the configuration; remove it there, or drain it")


def _describe_wait(row: RegisteredService) -> str:
    """Return a message suffix that explains why an instance is not usable yet, or "" if it is."""
    waiting = {check.kind for check in row.checks if check.state == "critical"}
    if row.maintenance is not None:
        return "; it is still in maintenance"
    if "ttl" in waiting:
        return f"; it counts as failing until you run {suggest('services heartbeat', row.id)}"
    return "; it counts as failing until its check passes" if waiting else ""


def _state(row: RegisteredService) -> str:
    states = {check.state for check in row.checks}
    if row.maintenance is not None:
        return "maintenance"
    if "critical" in states:
        return "failing"
    return "warning" if "warning" in states else "passing"


def _notes(row: RegisteredService) -> str:
    notes = [row.maintenance or "", "held by a program" if row.is_held else ""]
    for check in row.checks:
        output = f" ({check.output})" if check.output else ""
        notes.append(f"{check.kind} {check.id}: {check.state}{output}")
    return "; ".join(filter(None, notes))


def _map(row: RegisteredService) -> dict[str, Plain]:
    return asdict(row) | {"state": _state(row)}
