"""`serfmp info`."""

from __future__ import annotations

from serfmp.cli.connection import RpcOptions, connected, explained
from serfmp.cli.flags import command, format_flag
from serfmp.cli.output import say, show
from serfmp.text.escaping import visible


class _InfoOptions(RpcOptions):
    format = format_flag()


@command("info [options]", _InfoOptions, flags_first=True, examples=["serfmp info -format=json"])
def run(options: _InfoOptions, _words: list[str]) -> None:
    """Show the agent's name, tags, handlers, Lamport times and queues."""
    with connected(options) as client, explained("Error querying agent"):
        stats = client.stats()
    sections = {name: dict(sorted(keys.items())) for name, keys in sorted(stats.items())}
    if options.format != "text":
        rows = [(name, key, value) for name, keys in sections.items() for key, value in keys.items()]
        show(options.format, sections, ("section", "key", "value"), rows)
        return
    for name, keys in sections.items():
        say(f"{visible(name)}:")
        for key, value in keys.items():
            say(f"\t{visible(key)} = {visible(value)}")
