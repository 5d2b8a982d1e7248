"""Handles behavior of macOS and Windows that delays or blocks connections.

Every CLI command imports this module, so it is kept separate from the larger `sockets`.
"""

from __future__ import annotations

import errno
import sys
from typing import Final

from serfmp.errors import system_error_text
from serfmp.system import BACK_END

BLOCKS_INBOUND: Final = BACK_END == "windows"
"""Whether the system's firewall drops traffic from other hosts unless a rule allows it."""

RESTRICTS_LOCAL_NETWORK: Final = BACK_END == "posix"
"""Whether a program may need a permission to send to the local network, as on macOS 15 and later."""


def prepare_to_connect(descriptor: int, address: str) -> None:
    """Make a TCP socket fail immediately if `address` is a loopback address that refuses the connection.

    Windows repeats a refused SYN for 2 s, so a health check with a shorter timeout would report the wrong reason. Other
    addresses keep the repetitions, because a network can lose a SYN.
    """
    if sys.platform == "win32" and (address == "::1" or address.startswith("127.")):
        from serfmp.system.windows.connections import send_one_syn

        send_one_syn(descriptor)


def network_error_text(error: OSError) -> str:
    """Describe a network error. On macOS, add that "no route to host" may mean a missing permission."""
    text = system_error_text(error)
    if RESTRICTS_LOCAL_NETWORK and error.errno == errno.EHOSTUNREACH:
        return f"{text} (or this program lacks the macOS Local Network permission)"
    return text
