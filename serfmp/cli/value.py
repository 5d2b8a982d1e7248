"""`serfmp value`: writes, reads and follows retained values. See docs/values.md.

Errors go to stderr, so that `$(serfmp value get KEY)` is never the text of an error.
"""

from __future__ import annotations

import os
import sys
import time
from typing import TYPE_CHECKING, NamedTuple

from serfmp.cli.connection import RpcOptions, connect, connected, explained, require_format
from serfmp.cli.flags import FORMATS, UsageError, command, duration, flag, format_flag, switch
from serfmp.cli.output import accept_interrupts, complain, flush, iso_time, say, show, table, write
from serfmp.client import AgentError, ClientError, UnsureError
from serfmp.client.calls import CommandCall
from serfmp.errors import UserError, suggestion
from serfmp.text.escaping import json_text, visible, visible_lines

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from typing import Final

    from serfmp.cli.output import Plain
    from serfmp.cli.value_changes import Wait
    from serfmp.client import Client, ValueEntry
    from serfmp.client.calls import Call

OPERATIONS: Final = {
    "set": "KEY VALUE",
    "get": "KEY",
    "list": "[PREFIX]",
    "delete": "KEY",
    "watch": "[PREFIX]",
    "status": "KEY",
    "export": "[PREFIX]",
    "import": "FILE [PREFIX]",
}
"""The operations with their arguments."""

_WAITING: Final = ("set", "delete", "status", "import")
_FLAGS: Final = {
    "wait": _WAITING,
    "wait-applied": _WAITING,
    "dry-run": ("import", "delete"),
    "if-missing": ("set",),
    "prefix": ("delete",),
    "prune": ("import",),
}
"""The flags that only some operations have."""

COLUMNS: Final = ("key", "version", "writer", "size", "value", "by")

EXIT_UNSURE: Final = 2
"""Exit code if the agent cannot say whether a key exists."""

PREVIEW: Final = 60
"""Maximum number of characters of a value in the text of `list` and `watch`."""


class _Row(NamedTuple):
    """A `serfmp.model.rpc_commands.VALUE`. `ValueEntry` would double the time of `get` with its import of msgspec."""

    deleted: bool
    digest: bytes
    key: str
    value: bytes
    version: int
    writer: str
    by: str


class _ValueOptions(RpcOptions):
    dry_run = switch("dry-run", "With import and delete -prefix: show the difference, and change nothing.")
    format = format_flag((*FORMATS, "consul"))
    if_missing = switch(
        "if-missing", "With set: keep a value that exists. The exit code is 2 while a new agent cannot say."
    )
    prefix = flag("prefix=app/", "With delete, instead of a key: delete all keys that begin with this text.")
    prune = switch("prune", "With import: also delete the keys that the file lacks, within its prefix.")
    timeout = duration("timeout=10s", "Maximum time for -wait, -wait-applied and status.", 10.0)
    wait = switch(
        "wait",
        "Wait until all living members with -orchestration have the change. The exit code is 1 if some do not, or if "
        "they are not the majority; the change stays.",
    )
    wait_applied = switch("wait-applied", "Like -wait, and also wait until their handlers of the key have succeeded.")


@command(
    "value [options] set|get|list|delete|watch|status|export|import",
    _ValueOptions,
    uses_stderr=True,
    examples=[
        "serfmp value set app/color green",
        "serfmp value set app/config @config.json -wait",
        "serfmp value set app/color blue -if-missing",
        "serfmp value status app/config",
        "serfmp value get app/config",
        "serfmp value list app/",
        "serfmp value delete app/color",
        "serfmp value watch app/ -format=json",
        "serfmp value delete -prefix=app/ -dry-run",
        "serfmp value export app/",
        "serfmp value import backup.json -prune -dry-run",
    ],
)
def run(options: _ValueOptions, words: list[str]) -> int:
    """Write and read retained values. Each agent with -orchestration keeps all of them, also one that joins later.

    set takes a text, @FILE, or @- for standard input. Write @@ for a text that begins with @, and -- before one that
    begins with a dash. get prints the value exactly as it was set; the exit code is 1 without one, and 2 while a new
    agent cannot say. status shows on which members a key is stored and applied.

    list and watch take the beginning of keys. watch prints the present values, then each change, until interrupted.
    In JSON, a value that is not UTF-8 is in the field base64.

    export prints JSON, or with -format=consul the form of consul kv export. import reads both from a file, or from
    standard input for -, and writes the values that differ. A prefix after the file selects keys.
    """
    operation, *arguments = words or [""]
    _check_usage(options, operation, arguments)
    readers = {"get": _get, "list": _list, "watch": _watch, "export": _export}
    try:
        if operation == "import":
            return _import(options, *arguments)
        if options.prefix:
            return _replace(options, {}, (options.prefix,), prunes=True)
        if operation not in readers:
            return _change(options, operation, arguments)
        readers[operation](options, arguments[0] if arguments else "")
    except UserError as error:
        if not isinstance(error.__cause__, UnsureError):
            raise
        complain(visible(str(error)))
        return EXIT_UNSURE
    return 0


def _check_usage(options: _ValueOptions, operation: str, arguments: list[str]) -> None:
    if operation not in OPERATIONS:
        unknown = f"Unknown operation: {visible(operation)}{suggestion(operation, OPERATIONS)}. " if operation else ""
        raise UsageError(f"{unknown}Expected: {_either(OPERATIONS, 'or')}.")
    has_prefix = operation == "delete" and "prefix" in options.texts
    if has_prefix and (arguments or not options.prefix):
        raise UsageError("Expected: serfmp value delete -prefix=PREFIX, with a prefix that is not empty")
    if options.dry_run and operation == "delete" and not has_prefix:
        raise UsageError("-dry-run is for import and delete -prefix.")
    expected = [] if has_prefix else OPERATIONS[operation].split()
    if not sum("[" not in word for word in expected) <= len(arguments) <= len(expected):
        raise UsageError(f"Expected: serfmp value {operation} {OPERATIONS[operation]}")
    for name, operations in _FLAGS.items():
        if (
            name in options.texts
            and operation not in operations
            and getattr(options, name.replace("-", "_")) is not False
        ):
            raise UsageError(f"-{name} is for {_either(operations, 'and')}.")
    waits = options.wait or options.wait_applied or operation == "status"
    if "timeout" in options.texts and not (waits and options.timeout > 0):
        raise UsageError("-timeout needs -wait, -wait-applied or status, and must be more than 0s.")
    formats = {"export": ("text", "json", "consul"), "import": (*FORMATS, "consul")}
    require_format(options.format, formats.get(operation, FORMATS))


def _either(words: Iterable[str], conjunction: str) -> str:
    *others, last = words
    return f"{', '.join(others)} {conjunction} {last}" if others else last


def _read_value(word: str) -> bytes:
    """Return the value that an argument stands for. Raise `UserError` if its file cannot be used."""
    if not word.startswith("@") or word.startswith("@@"):
        return os.fsencode(word.removeprefix("@"))
    from serfmp.config.text_files import TextFileError, read_bytes, read_stream
    from serfmp.model.values import VALUE_LIMIT

    path = word[1:]
    try:
        return read_stream(sys.stdin.buffer, path, VALUE_LIMIT) if path == "-" else read_bytes(path, VALUE_LIMIT)
    except OSError as error:
        raise UserError(f"Error reading the value from '{path}': {error.strerror}; for a text, write @{word}") from None
    except TextFileError as error:
        raise UserError(f"Error reading the value from '{path}': {error.cause}") from None


def _wait(options: _ValueOptions) -> Wait:
    from serfmp.cli.value_changes import Wait
    from serfmp.model.value_status import Goal

    if options.wait or options.wait_applied:
        return Wait(options.timeout, Goal.APPLIED if options.wait_applied else Goal.STORED)
    return Wait(0.0, Goal.ANSWERED)


def _change(options: _ValueOptions, operation: str, arguments: list[str]) -> int:
    from serfmp.cli import value_changes
    from serfmp.model.values import validate_key

    key, wait = arguments[0], _wait(options)
    validate_key(key)
    value = _read_value(arguments[1]) if operation == "set" else None
    with connected(options) as client:
        if operation == "status":
            return value_changes.status(client, key, wait._replace(seconds=options.timeout), options.format)
        if options.if_missing and (entry := value_changes.find_present(client, key)):
            return value_changes.keep(client, entry, wait, options.format)
        return value_changes.change(client, key, value, wait, options.format)


def _import(options: _ValueOptions, path: str, prefix: str | None = None) -> int:
    from serfmp.cli.value_files import read_value_file

    is_consul = {"consul": True, "json": False}.get(options.format)
    file = read_value_file(
        path.removeprefix("@"),
        lambda text: complain(f"Warning: {visible(text)}"),
        is_consul=is_consul,
        selection=prefix or "",
    )
    if options.prune and prefix is None and file.prefix is None:
        raise UserError(
            f"Nothing was changed: {path} names no prefix, so -prune would delete all other keys. "
            "Give a prefix after the file, or '' for all keys"
        )
    return _replace(options, file.values, (prefix or "", file.prefix or ""), prunes=options.prune)


def _replace(options: _ValueOptions, wanted: Mapping[str, bytes], prefixes: tuple[str, ...], *, prunes: bool) -> int:
    """Write the `wanted` values. `prunes`: delete the other keys that begin with all `prefixes`."""
    from serfmp.cli import value_batches
    from serfmp.cli.value_changes import require_recent_agent
    from serfmp.text.plurals import counted

    form, wait = "text" if options.format == "consul" else options.format, _wait(options)
    with connected(options) as client:
        if not options.dry_run:
            require_recent_agent(client, "delete -prefix" if options.prefix else "import")
        entries = value_batches.read_present(client)
        present = {key: entry.value or b"" for key, entry in entries.items()}
        others = [key for key in present if key not in wanted and all(map(key.startswith, prefixes))]
        target: dict[str, bytes | None] = {**dict.fromkeys(others if prunes else ()), **wanted}
        written = value_batches.carry_out(client, value_batches.plan(present, target), form, is_dry=options.dry_run)
        if others and not prunes:
            complain(
                f"Not in the file, and kept: {counted(len(others), 'key')}, such as {others[0]}. -prune deletes them"
            )
        if options.dry_run or not wait.seconds:
            return 0
        versions = {key: written[key] if key in written else entries[key].version for key in target}
        deleted = value_batches.read_deleted(client, prefixes) if prunes else {}
        return value_batches.verify(client, deleted | versions, wait, form)


def _export(options: _ValueOptions, prefix: str) -> None:
    from serfmp.cli.value_files import consul_rows

    with connected(options) as client, explained("Error exporting values"):
        entries = client.list_values(prefix)
        if doubt := client.stats()["serf"].get("values_doubt"):
            complain(f"Warning: the values may be old: {visible(doubt)}")
    ours = {"prefix": prefix, "values": [_map(entry) for entry in entries]}
    say(json_text(consul_rows(entries) if options.format == "consul" else ours, indent=2))


def _get(options: _ValueOptions, key: str) -> None:
    request: Call[list[_Row]] = CommandCall("value-get", key, make=lambda rows: [_Row(*row) for row in rows])
    try:
        with connected(options) as client, explained(f"Error getting {key}"):
            found = client.do(request)
            if not found:
                keys = [other.key for other in client.list_values()]
                raise UserError(f"The agent has no value {key}{suggestion(key, keys)}")
    except UserError:
        from serfmp.model.values import validate_key  # only here, because the import takes longer than the request

        validate_key(key)
        raise
    entry = found[0]
    text = _text(entry)
    if options.format != "text":
        show(options.format, _map(entry), COLUMNS, [_cells(entry)], [_map(entry)])
    elif sys.stdout.isatty():
        say(visible_lines(text.removesuffix("\n")))
    else:
        write(text)  # stdout encodes it to the same bytes


def _list(options: _ValueOptions, prefix: str) -> None:
    with connected(options) as client, explained("Error listing values"):
        entries = client.list_values(prefix)
    if options.format != "text":
        maps = [_map(entry) for entry in entries]
        show(options.format, {"values": maps}, COLUMNS, [_cells(entry) for entry in entries], maps)
    elif entries:
        rows = [
            [*(visible(str(cell)) for cell in _cells(entry)[:4]), _preview(entry), visible(entry.by)]
            for entry in entries
        ]
        say(table([COLUMNS, *([cell.replace("|", "¦") for cell in row] for row in rows)]))
    else:
        say(f"No key begins with {visible(prefix)}." if prefix else "The agent has no values.")


def _watch(options: _ValueOptions, prefix: str) -> None:
    """Print all values, then each change, until interrupted. Only the first connection must succeed."""
    if options.format not in {"text", "json", "jsonl"}:
        raise UserError(f"watch has the formats text and json, not {options.format}")
    accept_interrupts()
    known: dict[str, ValueEntry] = {}
    with explained("Error connecting to Serf agent"):
        client = connect(options)
    while True:
        try:
            with client:
                for entry in _changes(client, prefix, known):
                    _print_change(entry, options.format)
        except UnsureError as error:
            complain(visible(str(error)))
        except AgentError as error:
            raise UserError(f"Error watching values: {error}") from None
        except ClientError as error:
            complain(visible(f"Connection lost, trying again: {error}"))
        client = _connect_again(options)
        complain("Connected again")


def _changes(client: Client, prefix: str, known: dict[str, ValueEntry]) -> Iterator[ValueEntry]:
    """Yield the entries that differ from `known`, and update it. Raise `ClientError` when the connection ends."""
    from serfmp.client import ValueEntry

    subscription = client.watch_values(prefix)
    present = {entry.key for entry in client.list_values(prefix)} if known else set()
    for key in sorted(known.keys() - present):
        del known[key]
        yield ValueEntry(key, 0, "", None)  # deleted while there was no connection
    for entry in subscription:
        if entry.value is None:
            if known.pop(entry.key, None) is not None:
                yield entry
        elif entry != known.get(entry.key):
            known[entry.key] = entry
            yield entry


def _connect_again(options: RpcOptions) -> Client:
    from serfmp.backoff import doubled
    from serfmp.client.watch import RETRY_LIMIT_S, RETRY_S

    pause = RETRY_S
    while True:
        time.sleep(pause)
        try:
            return connect(options)
        except AgentError as error:  # for example, the token has changed
            raise UserError(f"Error connecting to Serf agent: {error}") from None
        except ClientError:
            pause = doubled(pause, RETRY_LIMIT_S)


def _print_change(entry: ValueEntry, form: str) -> None:
    event = "deleted" if entry.value is None else "set"
    if form == "text":
        cells = [time.strftime("%Y/%m/%d %H:%M:%S"), f"{event:7}", entry.key, visible(entry.writer), _preview(entry)]
        cells += [f"(by {visible(entry.by)})"] if entry.by else []
        say("  ".join(cells).rstrip())
    else:
        say(json_text({"time": iso_time(time.time()), "event": event, **_map(entry)}))
    flush()


def _text(entry: ValueEntry | _Row) -> str:
    return (entry.value or b"").decode(errors="surrogateescape")


def _preview(entry: ValueEntry) -> str:
    text = _text(entry).removesuffix("\n")
    return visible(text if len(text) <= PREVIEW else text[: PREVIEW - 1] + "…")


def _cells(entry: ValueEntry | _Row) -> list[Plain]:
    return [entry.key, entry.version, entry.writer, len(entry.value or b""), _text(entry), entry.by]


def _map(entry: ValueEntry | _Row) -> dict[str, Plain]:
    fields = dict(zip(COLUMNS, _cells(entry), strict=True))
    try:
        return fields | {"value": None if entry.value is None else entry.value.decode()}
    except UnicodeDecodeError:
        import base64

        return fields | {"value": None, "base64": base64.b64encode(entry.value or b"").decode()}
