"""`serfmp leave`."""

from __future__ import annotations

import click

from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, connected, explained, limit_of, rpc_options
from serfmp.cli.flags import FlagError
from serfmp.cli.output import say
from serfmp.model.stats import AgentStats


@click.command("leave", cls=Command, of_serf=True, acts=True, examples=["serfmp leave"])
@rpc_options
@click.argument("words", nargs=-1)
def run(rpc: RpcOptions, words: tuple[str, ...]) -> None:
    """Leave the cluster gracefully, then stop the agent."""
    with connected(rpc) as client, explained("Error leaving"):
        if words and words[0] not in {"", own := AgentStats(client.stats()).name}:
            text = f"leave would stop the local node, {own}, not '{words[0]}'"
            if any(member.name == words[0] and member.status == "failed" for member in client.members()):
                raise FlagError(text, advice="That node has failed.", command="force-leave", words=words[:1])
            raise FlagError(text, advice="Run it on the node that should leave.")
        client.leave(limit_s=limit_of(rpc))
    say("Graceful leave complete")
