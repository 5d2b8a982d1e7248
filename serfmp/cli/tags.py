"""`serfmp tags`."""

from __future__ import annotations

from serfmp.cli.connection import RpcOptions, connected, explained, require_format
from serfmp.cli.flags import UsageError, command, format_flag, parse_tags, repeated, switch
from serfmp.cli.output import say, show
from serfmp.text.escaping import visible


class _TagsOptions(RpcOptions):
    delete = repeated("delete key", "Tag to delete. Can be repeated.")
    format = format_flag()
    list = switch("list", "Show the tags, after the changes if there are any.")
    set = repeated("set key=value", "Tag to set. Can be repeated.")


@command("tags [options]", _TagsOptions, flags_first=True, examples=["serfmp tags -set version=2 -delete canary"])
def run(options: _TagsOptions, _words: list[str]) -> None:
    """Change the tags of the agent's node while it runs. Tags are deleted first, then set."""
    require_format(options.format)
    has_changes = bool(options.set or options.delete)
    if not has_changes and not options.list:
        raise UsageError
    with connected(options) as client:
        changed = parse_tags(options.set)
        if has_changes:
            with explained("Error setting tags"):
                client.tags(changed, options.delete)
        if not options.list:
            say("Successfully updated agent tags")
            return
        with explained("Error querying agent"):
            tags = dict(sorted(client.stats().get("tags", {}).items()))
    if options.format != "text":
        show(options.format, {"tags": tags}, ("key", "value"), list(tags.items()))
        return
    for key, value in tags.items():
        say(f"{visible(key)}={visible(value)}")
