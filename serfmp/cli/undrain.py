"""`serfmp undrain`."""

from __future__ import annotations

from serfmp.cli.connection import RpcOptions, connected, explained
from serfmp.cli.flags import command
from serfmp.cli.output import say
from serfmp.escaping import visible


@command("undrain [options]", RpcOptions, uses_stderr=True, examples=["serfmp undrain"])
def run(options: RpcOptions, _words: list[str]) -> None:
    """End the drain of the agent's node, also that of a failed rollout. A service whose check fails stays down."""
    with connected(options) as client, explained("Error ending the drain"):
        before = client.service_report()
        client.undrain()
        after = client.service_report()
    states = ", ".join(f"{found.service} is {found.state}" for found in after.instances if found.node == after.node)
    node = visible(after.node)
    say((f"Ended the drain of {node}" if before.drains else f"{node} was not drained") + (states and f"; {states}"))
