"""The systemd unit of the agent (packaging/systemd/serfmp.service), as commands outside of it see it."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from serfmp.errors import UserError, system_error_text

NAME: Final = "serfmp.service"
USER: Final = "serfmp"

CONFIGURATION_DIRECTORY: Final = "/etc/serfmp"
STATE_DIRECTORY: Final = "/var/lib/serfmp"

VARIABLES: Final = {
    "CONFIGURATION_DIRECTORY": CONFIGURATION_DIRECTORY,
    "RUNTIME_DIRECTORY": "/run/serfmp",
    "STATE_DIRECTORY": STATE_DIRECTORY,
}
"""The variables in which systemd names the directories of the unit."""

SYSTEMCTL_S: Final = 90.0
"""Seconds to wait for `systemctl`, which waits until the agent is ready or has stopped."""


def read_property(name: str) -> str:
    """Return a property of the unit, such as `LoadState`; empty if systemd does not manage this host."""
    # sd_booted(3) has the same test.
    if not Path("/run/systemd/system").is_dir() or not shutil.which("systemctl"):
        return ""
    return systemctl("show", "--value", f"--property={name}").strip()


def is_running() -> bool:
    """Return whether the unit runs, or is about to."""
    return read_property("ActiveState") not in {"", "inactive", "failed"}


def systemctl(*words: str) -> str:
    """Run `systemctl` for the unit, and return its output. Raise `UserError` if it fails."""
    import subprocess  # `serfmp agent` imports this module before it listens

    command = ["systemctl", *words, NAME]
    failed = f"{' '.join(command)} failed"
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=SYSTEMCTL_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise UserError(f"{failed}: it did not end within {SYSTEMCTL_S:g} s") from None
    except OSError as error:
        raise UserError(f"{failed}: {system_error_text(error)}") from None
    if done.returncode:
        raise UserError(f"{failed}: {' '.join(done.stderr.split())}")
    return done.stdout
