"""`serfmp undrain`."""

from __future__ import annotations

from serfmp.cli.connection import RpcOptions, connected, explained
from serfmp.cli.flags import UsageError, command, flag
from serfmp.cli.output import say
from serfmp.errors import UserError
from serfmp.text.escaping import visible


class _UndrainOptions(RpcOptions):
    service = flag("service=name", "End only the drains of this service alone.")


@command("undrain [options]", _UndrainOptions, uses_stderr=True, examples=["serfmp undrain"])
def run(options: _UndrainOptions, _words: list[str]) -> None:
    """End the drain of the agent's node, also that of a failed rollout. A service whose check fails stays down."""
    if "service" in options.texts and not options.service:
        raise UsageError("-service needs a name; without the flag, all drains end.")
    with connected(options) as client, explained("Error ending the drain"):
        before = client.service_report()
        client.undrain(options.service)
        after = client.service_report()
    states = ", ".join(f"{found.service} is {found.state}" for found in after.instances if found.node == after.node)
    subject = visible(f"{options.service} on {after.node}" if options.service else after.node)
    if options.service and any(not drain.service for drain in after.drains):
        raise UserError(f"{subject} stays drained with the whole node; serfmp undrain without -service ends that")
    has_ended = len(after.drains) < len(before.drains)
    say((f"Ended the drain of {subject}" if has_ended else f"{subject} was not drained") + (states and f"; {states}"))
