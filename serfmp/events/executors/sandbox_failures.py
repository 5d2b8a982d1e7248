"""Explains the failure of a handler that the systemd unit's sandbox has stopped, for which programs blame the host.

The explanation becomes part of the failure reason, which query senders see, so it contains no path.
"""

from __future__ import annotations

import os
import re
from typing import Final

from serfmp.events.handlers.results import Result

_CAUSES: Final = {
    rb"(?i)read-only file ?system": "the unit's sandbox allows no write there; use a task, or ReadWritePaths=",
    # systemctl with and without polkit, and sudo.
    rb"Interactive authentication required|Failed to \S+ \S+: Access denied|\"no new privileges\" flag is set": (
        "the unit's sandbox does not give root; use a task"
    ),
}


def explain_sandbox(result: Result) -> str:
    """Return an explanation if a failed run's output points to the unit's sandbox; otherwise ""."""
    # The terminals of a desktop are systemd services too, but have no runtime directory of their own.
    is_in_unit = "INVOCATION_ID" in os.environ and "RUNTIME_DIRECTORY" in os.environ
    return next((cause for pattern, cause in _CAUSES.items() if is_in_unit and re.search(pattern, result.tail)), "")
