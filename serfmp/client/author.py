"""Names the user and host of this program, which agents record as its claim."""

from __future__ import annotations

import getpass
import os
import socket


def user_at_host() -> str:
    """Return `USER@HOST`. Under sudo, the user is the one who called sudo."""
    try:
        user = os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError, ImportError):  # for example, a container's user has no name
        user = "unknown"
    return f"{user}@{socket.gethostname()}"
