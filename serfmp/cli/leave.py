"""`serfmp leave`."""

from __future__ import annotations

import click

from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, connected, explained, limit_of, rpc_options
from serfmp.cli.output import say


@click.command("leave", cls=Command, of_serf=True, acts=True, examples=["serfmp leave"])
@rpc_options
def run(rpc: RpcOptions) -> None:
    """Leave the cluster gracefully, then stop the agent."""
    with connected(rpc) as client, explained("Error leaving"):
        client.leave(limit_s=limit_of(rpc))
    say("Graceful leave complete")
