"""Detects when the console window is closed, an event for which Python has no signal.

Windows calls each attached process's control handlers on a new thread. It ends the process when a handler returns True,
or after 5 s. Python's own handler returns immediately, so the main thread would have no time to act.
"""

from __future__ import annotations

import ctypes
import signal
import sys
import threading
from ctypes import wintypes
from typing import Final

from serfmp.system.windows import api

assert sys.platform == "win32"

_CLOSE_EVENT: Final = 2

_Handler: Final = ctypes.WINFUNCTYPE(wintypes.BOOL, wintypes.DWORD)
_add_handler: Final = api.declare("SetConsoleCtrlHandler", wintypes.BOOL, _Handler, wintypes.BOOL, failure=None)


def _on_event(event: int) -> bool:
    if event == _CLOSE_EVENT:
        signal.raise_signal(signal.SIGBREAK)
        threading.Event().wait()  # until the process exits, or Windows ends it
    return False  # Python's handler takes Ctrl-C and Ctrl-Break


_HANDLER: Final = _Handler(_on_event)
"""The console event callback. Windows keeps only its address, so this object must live as long as the process."""


def treat_close_as_break() -> None:
    """Raise SIGBREAK when the console is closed, and keep the process running for as long as Windows allows.

    Call this after `signal.signal`, because the handler that was added last runs first.
    """
    _add_handler(_HANDLER, True)
