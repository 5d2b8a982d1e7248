"""Formats the tracebacks that handler processes print for exceptions in user code."""

from __future__ import annotations

import importlib
import os
import traceback
from collections.abc import Collection
from typing import Final

# ruff: noqa: PTH120  pathlib would add 0.7 MB to each handler process

_HIDDEN: Final = (os.path.dirname(__file__) + os.sep, "<frozen importlib", importlib.__file__)

_STANDARD_LIBRARY: Final = os.path.dirname(os.path.dirname(importlib.__file__)) + os.sep

_VISIBLE: Final = 400
"""Bytes at the end of a traceback that the agent's log and `report_errors` are sure to show."""

_SHOWN: Final = 160
"""Maximum characters of the user's source line, and of the exception, in the summary below a traceback."""


def describe_exception(error: BaseException) -> traceback.TracebackException:
    """Return the traceback of an exception, without the frames of this package and of the import system."""
    described = traceback.TracebackException.from_exception(error)
    frames = [frame for frame in described.stack if not frame.filename.startswith(_HIDDEN)]
    # The frames of the event loop and of the context managers that lead to the function.
    machinery = (_STANDARD_LIBRARY + "asyncio" + os.sep, _STANDARD_LIBRARY + "contextlib.py")
    while frames and frames[0].filename.startswith(machinery):
        del frames[0]
    described.stack[:] = frames
    return described


def format_exception(error: BaseException, own_files: Collection[str]) -> str:
    """Format a traceback, repeating the user's failing line at the end if truncation would hide that line."""
    described = describe_exception(error)
    text = "".join(described.format())
    own = [frame for frame in described.stack if frame.filename in own_files] or described.stack[:1]
    if own and f'"{own[-1].filename}", line {own[-1].lineno},'.encode(errors="replace") not in _end(text):
        text += f'Raised through File "{own[-1].filename}", line {own[-1].lineno}, in {own[-1].name}\n'
        text += f"    {(own[-1].line or '')[:_SHOWN]}\n"
        # The log shows the last line as the reason for which a check fails.
        text += "".join(described.format_exception_only()).partition("\n")[0][:_SHOWN] + "\n"
    return text


def _end(text: str) -> bytes:
    return text.encode(errors="replace")[-_VISIBLE:]
