"""`serfmp info`: prints the running agent's name, tags and statistics."""

from __future__ import annotations

import click

from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, connected, explained, rpc_options
from serfmp.cli.flags import format_flag
from serfmp.cli.output import say, show
from serfmp.text.escaping import visible


@click.command("info", cls=Command, of_serf=True, examples=["serfmp info -format=json"])
@format_flag(checks=False)
@rpc_options
def run(rpc: RpcOptions, form: str) -> None:
    """Show the agent's name, tags, handlers, Lamport times and queues."""
    with connected(rpc) as client, explained("Error querying agent"):
        stats = client.stats()
    sections = {name: dict(sorted(keys.items())) for name, keys in sorted(stats.items())}
    if form != "text":
        rows = [(name, key, value) for name, keys in sections.items() for key, value in keys.items()]
        show(form, sections, ("section", "key", "value"), rows)
        return
    for name, keys in sections.items():
        say(f"{visible(name)}:")
        for key, value in keys.items():
            say(f"\t{visible(key)} = {visible(value)}")
