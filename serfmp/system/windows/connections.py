"""Makes refused TCP connections fail immediately on Windows."""

from __future__ import annotations

import ctypes
import struct
import sys
from ctypes import wintypes
from typing import Final

from serfmp.system.windows import api

assert sys.platform == "win32"

_SIO_TCP_INITIAL_RTO: Final = 0x98000011
_UNSPECIFIED_RTT: Final = 0xFFFF
_NO_SYN_RETRANSMISSIONS: Final = 0xFE

_FIRST_BUILD: Final = 16299
"""First Windows build (10, version 1709) that can disable SYN retransmissions.

Older ones, such as Server 2016, take `_NO_SYN_RETRANSMISSIONS` for a count of 254.
"""

_PARAMETERS: Final = struct.pack("HBx", _UNSPECIFIED_RTT, _NO_SYN_RETRANSMISSIONS)
"""A packed `TCP_INITIAL_RTO_PARAMETERS` structure that disables SYN retransmissions."""

_SOCKET: Final = ctypes.c_size_t
_BUFFER: Final = (wintypes.LPVOID, wintypes.DWORD)
_ARGUMENTS: Final = (_SOCKET, wintypes.DWORD, *_BUFFER, *_BUFFER, wintypes.LPDWORD, wintypes.LPVOID, wintypes.LPVOID)

# `socket.ioctl` accepts only three other codes.
_control: Final = api.declare("WSAIoctl", ctypes.c_int, *_ARGUMENTS, failure=None, library="ws2_32")


def send_one_syn(descriptor: int) -> None:
    """Disable SYN retransmission on a TCP socket, on Windows versions that support it."""
    if sys.getwindowsversion().build < _FIRST_BUILD:
        return
    returned = ctypes.byref(wintypes.DWORD())
    _control(descriptor, _SIO_TCP_INITIAL_RTO, _PARAMETERS, len(_PARAMETERS), None, 0, returned, None, None)
