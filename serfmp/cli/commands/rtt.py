"""`serfmp rtt`: estimates the round-trip time between two nodes."""

from __future__ import annotations

import click

from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, connected, explained, rpc_options
from serfmp.cli.flags import UsageError, format_flag
from serfmp.cli.names import member_names
from serfmp.cli.output import say, show
from serfmp.errors import UserError
from serfmp.model.stats import AgentStats
from serfmp.text.escaping import visible
from serfmp.wire.coordinate import distance_ns


@click.command("rtt", cls=Command, usage="[options] node1 [node2]", of_serf=True, examples=["serfmp rtt web1 web2"])
@format_flag()
@rpc_options
@click.argument("words", nargs=-1, shell_complete=member_names)
def run(rpc: RpcOptions, form: str, words: tuple[str, ...]) -> None:
    """Estimate the round-trip time (latency) between two nodes. The second node defaults to the agent's own. The
    estimate uses network coordinates learned from probes; nothing is sent to the nodes.
    """
    with connected(rpc) as client:
        if not 1 <= len(words) <= 2:
            raise UsageError("One or two node names must be specified", words=None if words else ["NODE"])
        if len(words) == 1:
            with explained("Error querying agent"):
                words = (*words, AgentStats(client.stats()).name)
        coordinates = []
        for node in words:
            with explained("Error getting coordinates"):
                coordinate = client.coordinate(node)
            if coordinate is None:
                raise UserError(f'Could not find a coordinate for node "{visible(node)}"')
            coordinates.append(coordinate)
    first, second = words
    if len(coordinates[0].vec) != len(coordinates[1].vec):
        raise UserError(f"The coordinates of {visible(first)} and {visible(second)} have different dimensions")
    milliseconds = round(distance_ns(*coordinates) / 1e6, 3)
    if form == "text":
        say(f"Estimated {visible(first)} <-> {visible(second)} rtt: {milliseconds:.3f} ms")
    else:
        row: dict[str, str | float] = {"from": first, "to": second, "rtt_ms": milliseconds}
        show(form, row, tuple(row), [tuple(row.values())])
