"""`serfmp drain`."""

from __future__ import annotations

from serfmp.cli.connection import RpcOptions, connected, explained
from serfmp.cli.flags import UsageError, command, flag
from serfmp.cli.output import complain, say
from serfmp.text.escaping import visible


class _DrainOptions(RpcOptions):
    reason = flag("reason=text", "Why the node is drained. serfmp services and top show it on this node.")
    service = flag("service=name", "Drain only this service.")


@command("drain [options]", _DrainOptions, uses_stderr=True, examples=["serfmp drain -reason='kernel update'"])
def run(options: _DrainOptions, _words: list[str]) -> None:
    """Announce all services of the agent's node as down, or one, until serfmp undrain. The services keep running, and
    the node stays a member. Clients stop using it when the change has reached them. The drain survives a restart of the
    agent if that has a state_dir.
    """
    if "service" in options.texts and not options.service:
        raise UsageError("-service needs a name; without the flag, all services are drained.")
    with connected(options) as client, explained("Error draining the node"):
        client.drain(options.reason, options.service)
        report = client.service_report(options.service)
        is_kept = any(setting.key == "state_dir" and setting.value for setting in client.config())
    names = ", ".join(found.service for found in report.instances if found.node == report.node)
    say(f"Drained {visible(report.node)}; {f'down until serfmp undrain: {names}' if names else 'it offers no service'}")
    if not is_kept:
        complain("Warning: a restart of the agent ends the drain; set state_dir to keep it")
