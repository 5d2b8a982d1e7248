"""`serfmp leave`."""

from __future__ import annotations

from serfmp.cli.connection import RpcOptions, connected, explained, limit_of
from serfmp.cli.flags import command
from serfmp.cli.output import say


@command("leave [options]", RpcOptions, flags_first=True, examples=["serfmp leave"])
def run(options: RpcOptions, _words: list[str]) -> None:
    """Leave the cluster gracefully, then stop the agent."""
    with connected(options) as client, explained("Error leaving"):
        client.leave(limit_s=limit_of(options))
    say("Graceful leave complete")
