"""`serfmp keys`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import click

from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, connected, require_format, rpc_options
from serfmp.cli.flags import UsageError, format_flag, switch
from serfmp.cli.output import complain, say, show, table
from serfmp.client import ClientError, KeyResult, KeysError
from serfmp.errors import UserError
from serfmp.text.escaping import visible

TEXTS: Final = {
    "list": (
        "Asking all members for installed keys...",
        "Keys gathered, listing cluster keys...\n",
        "Failed to gather member keys",
    ),
    "install": ("Installing key on all members...", "Successfully installed key!", "Error installing key"),
    "use": (
        "Changing primary key on all members...",
        "Successfully changed primary key!",
        "Error changing primary key",
    ),
    "remove": ("Removing key on all members...", "Successfully removed key!", "Error removing key"),
}
"""What is printed before an operation, after it, and before the reason of a failure."""


@click.command(
    "keys", cls=Command, of_serf=True, acts=True, examples=["serfmp keys -list", 'serfmp keys -install="$NEW_KEY"']
)
@switch("-force", help="With -remove: remove the key even if a node may still need it.")
@format_flag()
@click.option(
    "-install", metavar="key", default="", help="Add this key to all nodes. They can decrypt with it from then on."
)
@switch("-list", "shows_list", help="Show all keys, and the number of nodes that have each.")
@click.option(
    "-remove", metavar="key", default="", help="Remove this key from all nodes. The primary key cannot be removed."
)
@click.option(
    "-use",
    metavar="key",
    default="",
    help="Make this key, which all nodes have, the primary one: they encrypt with it.",
)
@rpc_options
def run(rpc: RpcOptions, force: bool, form: str, install: str, shows_list: bool, remove: str, use: str) -> int:
    """Manage the keys that encrypt gossip, on all living nodes at once. To change the key of a cluster, install the new
    key, use it, then remove the old one. Each step can be repeated.
    """
    given = {"list": shows_list, "install": install, "use": use, "remove": remove}
    operations = [operation for operation, value in given.items() if value]
    if not operations:
        raise UsageError
    if len(operations) > 1:
        raise UserError("Only one of -install, -use, -remove, or -list allowed")
    (operation,) = operations
    begins, done, failure = TEXTS[operation]
    require_format(form)
    as_text = form == "text"
    failed = ""
    with connected(rpc) as client:
        calls: dict[str, Callable[[], KeyResult]] = {
            "list": client.list_keys,
            "install": lambda: client.install_key(install),
            "use": lambda: client.use_key(use),
            "remove": lambda: client.remove_key(remove, force=force),
        }
        if as_text:
            say(f"==> {begins}")
        try:
            result = calls[operation]()
        except KeysError as error:
            result, failed = error.result, str(error)
        except ClientError as error:
            if as_text:
                say()
            raise UserError(f"{failure}: {error}") from error
    messages, keys = sorted(result.messages.items()), sorted(result.keys.items())
    if as_text and failed:
        if messages:
            say(table([["failed:", visible(node), visible(text)] for node, text in messages]))
        say()
        raise UserError(f"{failure}: {failed}")
    if as_text:
        say(f"==> {done}")
        if operation == "list":
            say(table([visible(key), f"[{count}/{result.nodes}]"] for key, count in keys))
    else:
        shown = {name: getattr(result, name) for name in ("nodes", "responses", "errors")}
        shown = {"operation": operation, **shown, "messages": dict(messages), "error": failed}
        if operation == "list":
            shown["keys"] = dict(keys)
        if operation == "list" and not failed:
            rows = [(key, count, result.nodes) for key, count in keys]
            show(form, shown, ("key", "holders", "nodes"), rows)
        else:
            show(form, shown, ("node", "message"), messages)
        if failed and form != "json":
            complain(f"{failure}: {visible(failed)}")
    if failed:
        return 1
    _warn(messages)
    return 0


def _warn(messages: list[tuple[str, str]]) -> None:
    """Print what nodes have added to a success, such as that they cut their list, which makes the counts too low."""
    for node, text in messages:
        complain(visible(f"Warning: {node}: {text}"))
