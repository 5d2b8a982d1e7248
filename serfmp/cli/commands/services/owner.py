"""`serfmp services owner`: tells a script whether this node should run a singleton job."""

from __future__ import annotations

from typing import Final

import click

from serfmp.cli.command import Operation
from serfmp.cli.connection import RpcOptions, connected, explained, rpc_options
from serfmp.cli.flags import switch
from serfmp.cli.names import service_names
from serfmp.cli.output import complain, say
from serfmp.client.advice import suggest
from serfmp.errors import UserError
from serfmp.model.stale_view import Freshness
from serfmp.text.escaping import visible

EXIT_OTHER: Final = 3
"""Exit code if another instance owns the key. Errors exit with 1, and `serfmp value` uses 2 for stale data."""


@click.command("owner", cls=Operation, acts=True)
@click.option("-id", metavar="web-1", help="With owner: the caller's instance, if the node has several.")
@switch("-quiet", help="With owner: print only errors, for use in cron.")
@rpc_options
@click.argument("name", shell_complete=service_names)
@click.argument("key", default="")
def owner(rpc: RpcOptions, name: str, key: str, id: str | None, quiet: bool) -> int:
    """Print the node and ID of the usable service instance that owns a key, to run a singleton job. Exit code 0: this
    node. 3: another node. 1: no usable instance, or an error. This is not a lock: briefly after each change, and during
    a partition, two nodes or none may run the job.
    """
    from serfmp.client.service_watch import choose_owner

    if not name:
        raise UserError("The service name is empty")
    with connected(rpc) as client, explained("Error retrieving services"):
        report = client.service_report(name)
    if report.freshness is not Freshness.CURRENT and not quiet:
        complain(visible(f"Warning: other nodes may choose a different owner, because {report.doubt}"))
    if id and all((one.node, one.id) != (report.node, id) for one in report.instances):
        raise UserError(f"This node has no instance {id} of {name}; run {suggest('services', name)} to see the IDs")
    found = choose_owner(report.instances, key)
    if found is None:
        raise UserError(f"No usable instance of {name} is known; run {suggest('services', name)} to see why")
    if not quiet:
        say(visible(f"{found.node} {found.id}"))
    return 0 if found.node == report.node and (id or found.id) == found.id else EXIT_OTHER
