"""`serfmp keys`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from serfmp.cli.connection import RpcOptions, connected, require_format
from serfmp.cli.flags import UsageError, command, flag, format_flag, switch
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


class _KeysOptions(RpcOptions):
    force = switch("force", "With -remove: remove the key even if a node may still need it.")
    format = format_flag()
    install = flag("install=key", "Add this key to all nodes. They can decrypt with it from then on.")
    list = switch("list", "Show all keys, and the number of nodes that have each.")
    remove = flag("remove=key", "Remove this key from all nodes. The primary key cannot be removed.")
    use = flag("use=key", "Make this key, which all nodes have, the primary one: they encrypt with it.")


@command(
    "keys [options]", _KeysOptions, flags_first=True, examples=["serfmp keys -list", 'serfmp keys -install="$NEW_KEY"']
)
def run(options: _KeysOptions, _words: list[str]) -> int:
    """Manage the keys that encrypt gossip, on all living nodes at once. To change the key of a cluster, install the new
    key, use it, then remove the old one. Each step can be repeated.
    """
    operations = [operation for operation in TEXTS if getattr(options, operation)]
    if not operations:
        raise UsageError
    if len(operations) > 1:
        raise UserError("Only one of -install, -use, -remove, or -list allowed")
    (operation,) = operations
    begins, done, failure = TEXTS[operation]
    require_format(options.format)
    as_text = options.format == "text"
    failed = ""
    with connected(options) as client:
        calls: dict[str, Callable[[], KeyResult]] = {
            "list": client.list_keys,
            "install": lambda: client.install_key(options.install),
            "use": lambda: client.use_key(options.use),
            "remove": lambda: client.remove_key(options.remove, force=options.force),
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
            show(options.format, shown, ("key", "holders", "nodes"), rows)
        else:
            show(options.format, shown, ("node", "message"), messages)
        if failed and options.format != "json":
            complain(f"{failure}: {visible(failed)}")
    return 1 if failed else 0
