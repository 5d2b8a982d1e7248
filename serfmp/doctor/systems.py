"""Adds hints about macOS and Windows, whose defaults can block gossip.

No program can read the macOS Local Network permission, and a host cannot test its own firewall. So the hints follow
from the findings of other checks, and are never "ok".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from serfmp.client.advice import as_command
from serfmp.doctor.finding import Finding, Status
from serfmp.errors import NO_ROUTE, UserError
from serfmp.system.connections import BLOCKS_INBOUND, RESTRICTS_LOCAL_NETWORK
from serfmp.text.addresses import split_host_port


def diagnose_system(findings: Sequence[Finding], settings: Mapping[str, Any] | None) -> list[Finding]:
    """Return hints about Windows Firewall or the macOS Local Network permission, where applicable.

    `settings` is the agent's configuration, or None if unknown.
    """
    if BLOCKS_INBOUND:
        return diagnose_firewall(findings, (settings or {}).get("bind") or "")
    if RESTRICTS_LOCAL_NETWORK:
        return diagnose_local_network(findings)
    return []


def diagnose_firewall(findings: Sequence[Finding], bind: str) -> list[Finding]:
    """Return Windows Firewall advice, unless the gossip address `bind` is loopback. `bind` may be empty."""
    if bind.startswith(("127.", "[::1]")):
        return []
    try:
        port = split_host_port(bind)[1]
    except UserError:  # Serf does not report its address, and a file may leave out the port
        port = "PORT"
    allow = f"netsh advfirewall firewall add rule name=serfmp dir=in action=allow protocol=UDP localport={port}"
    advice = (
        f"if other members repeatedly mark this one as failed, run as administrator: {as_command(allow)}, and the "
        "same with protocol=TCP"
    )
    found = partial(Finding, "firewall", "checked for Windows Firewall issues (it blocks other hosts by default)")
    if _has_failed(findings, "udp back"):
        return [found(Status.WARNING, "pings from other members do not reach this agent", advice)]
    # The firewall admits packets from a member that the agent has just sent to, so "udp back" can pass without a rule.
    return [
        found(Status.SKIPPED, "run serfmp doctor on another member to test whether inbound traffic is allowed", advice)
    ]


def diagnose_local_network(findings: Sequence[Finding]) -> list[Finding]:
    """Return a warning if `findings` suggest that the agent lacks the macOS Local Network permission."""
    if any(NO_ROUTE in finding.seen for finding in findings):
        seen = "connections failed with 'no route to host', which can mean that this permission is missing"
    elif _has_failed(findings, "failed members"):
        seen = (
            "this command may have the permission even if the agent does not, because Terminal "
            "and SSH sessions are exempt"
        )
    else:
        return []
    advice = (
        "allow Python, or the application that starts the agent, in System Settings > Privacy & Security > Local "
        "Network; docs/reference/platforms.md has the setting for a headless Mac"
    )
    return [Finding("local network", "checked for macOS Local Network permission issues", Status.WARNING, seen, advice)]


def _has_failed(findings: Sequence[Finding], check: str) -> bool:
    return any(finding.check == check and finding.status is Status.ERROR for finding in findings)
