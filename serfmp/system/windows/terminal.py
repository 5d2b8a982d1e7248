"""The console of Windows, for `serfmp.system.terminal`."""

from __future__ import annotations

import ctypes
import msvcrt
import sys
from ctypes import wintypes
from typing import Final, TextIO

from serfmp.system.windows import api

assert sys.platform == "win32"

_SEQUENCES: Final = 0x0001 | 0x0004
"""Console mode flags for ANSI escape sequences: ENABLE_PROCESSED_OUTPUT and ENABLE_VIRTUAL_TERMINAL_PROCESSING."""

_ARROWS: Final = {"H": "\x1b[A", "P": "\x1b[B"}
"""Escape sequences for the up and down arrow keys, by the second character that the console reports for them."""

_get_mode: Final = api.declare("GetConsoleMode", wintypes.BOOL, wintypes.HANDLE, wintypes.LPDWORD, failure=None)
_set_mode: Final = api.declare("SetConsoleMode", wintypes.BOOL, wintypes.HANDLE, wintypes.DWORD, failure=None)


def console_mode(stream: TextIO) -> int | None:
    """Return the mode of a console, or None if the stream is something else."""
    mode = wintypes.DWORD()
    return mode.value if _get_mode(msvcrt.get_osfhandle(stream.fileno()), ctypes.byref(mode)) else None


def enable_sequences(stream: TextIO) -> bool:
    """Make a console obey escape sequences. Return False if it cannot."""
    mode = console_mode(stream)
    return mode is not None and bool(_set_mode(msvcrt.get_osfhandle(stream.fileno()), mode | _SEQUENCES))


def read_keys() -> str:
    """Return pending key presses, with the up and down arrows as escape sequences. Drop other special keys."""
    text = ""
    while msvcrt.kbhit():
        key = msvcrt.getwch()
        # A special key is two characters. The first can also be the letter à, which no second one follows.
        is_special = key == "\0" or (key == "\xe0" and msvcrt.kbhit())
        text += _ARROWS.get(msvcrt.getwch(), "") if is_special else key
    return text
