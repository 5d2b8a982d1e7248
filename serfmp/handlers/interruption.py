"""Raises `Interrupted` in a synchronous handler, without making `subprocess.run` kill the handler's child process."""

from __future__ import annotations

import sys
from types import FrameType

from serfmp.handlers.arguments import Interrupted


def raise_interrupted(frame: FrameType | None) -> None:
    """Raise `Interrupted` from a signal handler: immediately, or once a running `subprocess.run` returns.

    `subprocess.run` and `subprocess.call` kill their child on any exception. That child has just received SIGTERM from
    the worker, and must get its `grace` period to clean up while its output is still being read.
    """
    while frame is not None and not _kills_its_program(frame):
        frame = frame.f_back
    if frame is None:
        raise Interrupted

    def raise_at_return(running: FrameType, event: str, _argument: object) -> None:
        if running is frame and event == "return":  # also if it ends with an exception
            raise Interrupted  # Python then removes this profile function

    sys.setprofile(raise_at_return)


def _kills_its_program(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__") == "subprocess" and frame.f_code.co_qualname in {"run", "call"}
