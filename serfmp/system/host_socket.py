"""Tells whether Python handler processes talk to their worker over a socket or, as on Windows, a pipe."""

import sys
from typing import Final

IS_SOCKET: Final = sys.platform != "win32"
"""Whether a Python handler process talks to its worker over a socket.

The pipe used on Windows cannot be polled, or written while another thread reads.
"""
