"""`serfmp join`."""

from __future__ import annotations

from serfmp.cli.connection import RpcOptions, connected, explained, limit_of
from serfmp.cli.flags import UsageError, command, switch
from serfmp.cli.output import say


class _JoinOptions(RpcOptions):
    replay = switch("replay", "Also deliver user events from before the join.")


@command("join [options] address...", _JoinOptions, flags_first=True, examples=["serfmp join 10.0.0.5 10.0.0.6"])
def run(options: _JoinOptions, words: list[str]) -> None:
    """Join the cluster of the agents at these addresses. One of them must answer."""
    if not words:
        raise UsageError("At least one address to join must be specified.")
    with connected(options) as client, explained("Error joining the cluster"):
        reached = client.join(words, replay=options.replay, limit_s=limit_of(options))
    say(f"Successfully joined cluster by contacting {reached} nodes.")
