"""Explains the failure of a handler that the systemd unit's sandbox has stopped, for which programs blame the host.

The explanation becomes part of the failure reason, which query senders see, so it contains no path.
"""

from __future__ import annotations

import os
import re
from typing import Final

from serfmp.events.handlers.results import Result

_NEEDS_ROOT: Final = (
    rb"Interactive authentication required|Failed to \S+ \S+: Access denied",  # systemctl with and without polkit
    rb"\"no new privileges\" flag is set",  # sudo
    rb"(?i:operation not permitted)",  # EPERM, as from nft, kill or chown
    rb"(?i:(must|need to) be root|are you root)",  # iptables, fail2ban-client and apt
)

_CAUSES: Final = {
    rb"(?i)read-only file ?system": ("allows no write there", "use a task, or ReadWritePaths=", "use ReadWritePaths="),
    b"|".join(_NEEDS_ROOT): ("does not give root", "use a task", "give the agent's user access through a group"),
}
"""What the sandbox does, with the remedies for a handler and for a health check, which cannot be a task."""


def explain_sandbox(result: Result, *, is_check: bool) -> str:
    """Return an explanation if a failed run's output points to the unit's sandbox; otherwise ""."""
    # The terminals of a desktop are systemd services too, but have no runtime directory of their own.
    is_in_unit = "INVOCATION_ID" in os.environ and "RUNTIME_DIRECTORY" in os.environ
    for pattern, (cause, for_handler, for_check) in _CAUSES.items():
        if is_in_unit and re.search(pattern, result.tail):
            return f"the unit's sandbox {cause}; {for_check if is_check else for_handler}"
    return ""
