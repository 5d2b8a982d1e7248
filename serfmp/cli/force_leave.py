"""`serfmp force-leave`."""

from __future__ import annotations

from serfmp.cli.connection import RpcOptions, connected, explained
from serfmp.cli.flags import UsageError, command, switch
from serfmp.cli.output import complain
from serfmp.text.escaping import visible


class _ForceLeaveOptions(RpcOptions):
    prune = switch(
        "prune",
        "Also remove the node from the list of members: at once if it has failed or left, otherwise as soon as it "
        "does.",
    )


@command(
    "force-leave [options] name", _ForceLeaveOptions, flags_first=True, examples=["serfmp force-leave -prune web7"]
)
def run(options: _ForceLeaveOptions, words: list[str]) -> None:
    """Change the state of a failed node to left, so that the cluster stops trying to reach it. Use this for nodes
    that will not come back. A living node refutes it and stays a member.
    """
    if len(words) != 1:
        raise UsageError("A node name must be specified to force leave.")
    with connected(options) as client, explained("Error force leaving"):
        if all(member.name != words[0] for member in client.members()):
            # A warning only, because other agents may know the node. Serf reports no error either.
            complain(f"Warning: the agent does not know a node '{visible(words[0])}'")
        client.force_leave(words[0], prune=options.prune)
