"""`serfmp undrain`: returns this node's drained services to rotation."""

from __future__ import annotations

import click

from serfmp.cli.command import Command
from serfmp.cli.connection import RpcOptions, connected, explained, rpc_options
from serfmp.cli.flags import UsageError
from serfmp.cli.names import service_names
from serfmp.cli.output import tell
from serfmp.client.advice import suggest
from serfmp.client.record_calls import local_report
from serfmp.errors import UserError
from serfmp.model.services.texts import describe_maintenance, name_instance
from serfmp.text.escaping import visible


@click.command(
    "undrain",
    cls=Command,
    acts=True,
    uses_stderr=True,
    no_words="undrain acts on the local node; to undrain only one of its services, use -service=NAME.",
    examples=["serfmp undrain"],
)
@click.option(
    "-service",
    metavar="name",
    shell_complete=service_names,
    help="Undrain only this service. A node-wide drain stays in effect.",
)
@rpc_options
def run(rpc: RpcOptions, service: str | None) -> None:
    """Clear all drains on this node, including any left by a failed rollout. Services that fail a check stay down."""
    if service == "":
        raise UsageError("-service needs a name; without the flag, all services are undrained.")
    service = service or ""
    with connected(rpc) as client, explained("Error undraining the node"):
        before = client.do(local_report())
        client.undrain(service)
        after = client.do(local_report())
    states = ", ".join(
        visible(f"{name_instance(found.service, found.id)} is {describe_maintenance(found) or found.state}")
        for found in after.instances
        if found.node == after.node
    )
    subject = visible(f"{service} on {after.node}" if service else after.node)
    if service and any(not drain.service for drain in after.drains):
        raise UserError(
            f"{subject} is still drained, because the whole node is; run {suggest('undrain')} without -service"
        )
    has_ended = len(after.drains) < len(before.drains)
    outcome = f"Undrained {subject}" if has_ended else f"{subject} was not drained"
    tell(outcome + (states and f"; {states}"), is_quoted=True)
