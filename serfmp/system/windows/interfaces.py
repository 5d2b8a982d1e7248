"""The network interfaces of Windows. `socket.if_nametoindex` knows only internal names, such as `ethernet_32768`."""

from __future__ import annotations

import ctypes
import errno
import sys
from ctypes import wintypes
from functools import partial
from typing import Final

from serfmp.system.windows import api

assert sys.platform == "win32"

_declare: Final = partial(api.declare, failure=None, library="iphlpapi")
_alias_to_luid: Final = _declare("ConvertInterfaceAliasToLuid", wintypes.DWORD, wintypes.LPCWSTR, wintypes.LPVOID)
_luid_to_index: Final = _declare("ConvertInterfaceLuidToIndex", wintypes.DWORD, wintypes.LPVOID, wintypes.LPVOID)


def interface_index(name: str, /) -> int:
    """Return the index of an interface. Raise OSError if there is none of this name."""
    luid, index = ctypes.c_uint64(), wintypes.ULONG()
    if _alias_to_luid(name, ctypes.byref(luid)) or _luid_to_index(ctypes.byref(luid), ctypes.byref(index)):
        raise OSError(errno.ENODEV, "no such network interface")
    return index.value
