"""`serfmp uptime`."""

from __future__ import annotations

from datetime import timedelta

from serfmp.cli.connection import RpcOptions, connected, explained
from serfmp.cli.flags import command
from serfmp.cli.output import say


@command("uptime [options]", RpcOptions, flags_first=True, examples=["serfmp uptime"])
def run(options: RpcOptions, _words: list[str]) -> None:
    """Print the time since the start of the agent, such as 3 days, 4:05:06."""
    with connected(options) as client, explained("Error querying agent"):
        say(str(timedelta(seconds=int(client.uptime()))))
