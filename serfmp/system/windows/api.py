"""Shared ctypes helpers for Windows: declaring system library functions, and closing handles.

Each module declares the functions that it calls. A declaration is required: without it ctypes passes and returns a C
`int`, which cuts a handle to 32 bits.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from ctypes import wintypes
from typing import Final

assert sys.platform == "win32"

INVALID_HANDLE: Final = wintypes.HANDLE(-1).value
"""`INVALID_HANDLE_VALUE`, in the form that ctypes returns for a `HANDLE`."""


def declare(
    name: str, result: type, *arguments: type, failure: int | None = 0, library: str = "kernel32"
) -> Callable[..., int]:
    """Return a wrapper for a system library function, given the ctypes of its result and arguments.

    If the function returns `failure`, the wrapper raises OSError with the `winerror` of `GetLastError`. A null handle
    or pointer counts as 0. With `failure=None` it never raises, and `ctypes.get_last_error()` has the error.
    Calls release the GIL.
    """
    function = ctypes.WINFUNCTYPE(result, *arguments, use_last_error=True)((name, ctypes.WinDLL(library)))

    def call(*values: object) -> int:
        returned = int(function(*values) or 0)
        if returned == failure:
            raise ctypes.WinError(ctypes.get_last_error())
        return returned

    return call


close_handle: Final = declare("CloseHandle", wintypes.BOOL, wintypes.HANDLE)
