"""`serfmp tags`."""

from __future__ import annotations

import click

from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, connected, explained, rpc_options
from serfmp.cli.flags import UsageError, format_flag, parse_tags, switch
from serfmp.cli.mistakes import report_no_match
from serfmp.cli.output import say, show
from serfmp.errors import suggestion
from serfmp.model.stats import AgentStats
from serfmp.text.escaping import visible


@click.command(
    "tags",
    cls=Command,
    of_serf=True,
    acts=True,
    word_flags={"set": "="},
    examples=["serfmp tags -set version=2 -delete canary"],
)
@click.option("-delete", metavar=" key", multiple=True, help="Tag to delete. Can be repeated.")
@format_flag()
@switch("-list", "shows_list", help="Show the tags after applying any changes.")
@click.option("-set", "assignments", metavar=" key=value", multiple=True, help="Tag to set. Can be repeated.")
@rpc_options
def run(rpc: RpcOptions, delete: tuple[str, ...], form: str, shows_list: bool, assignments: tuple[str, ...]) -> None:
    """Change this node's tags at runtime. Tags are deleted first, then set."""
    has_changes = bool(assignments or delete)
    if not has_changes and not shows_list:
        raise UsageError("Nothing to do: specify -set, -delete or -list", flags=["-list=true"])
    with connected(rpc) as client:
        changed = parse_tags(assignments)
        if has_changes:
            with explained("Error setting tags"):
                known = AgentStats(client.stats()).tags if delete else {}
                client.tags(changed, delete)
            for key in delete:
                if key not in known:
                    report_no_match(f"The node had no tag '{key}'{suggestion(key, known)}.")
        if not shows_list:
            say("Successfully updated agent tags")
            return
        with explained("Error querying agent"):
            tags = dict(sorted(AgentStats(client.stats()).tags.items()))
    if form != "text":
        show(form, {"tags": tags}, ("key", "value"), list(tags.items()))
        return
    for key, value in tags.items():
        say(f"{visible(key)}={visible(value)}")
