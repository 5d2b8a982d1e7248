"""The terminal and the standard streams of a command: escape sequences, keys, Ctrl-C and closed pipes.

Every command imports this module, so it imports other modules only where it uses them.
"""

from __future__ import annotations

import errno
import os
import sys
from typing import Final, Self, TextIO

LONGEST_WAIT_S: Final = 0.2 if sys.platform == "win32" else 86400.0
"""Maximum seconds of one wait for a socket. On Windows, Ctrl-C takes effect only after the wait."""


def is_terminal(stream: TextIO) -> bool:
    """Return whether a standard stream is a terminal."""
    if sys.platform == "win32":
        from serfmp.system.windows.terminal import console_mode

        return stream.isatty() and console_mode(stream) is not None  # `isatty` is also true for NUL
    return stream.isatty()


def enable_escapes(stream: TextIO) -> bool:
    """Return whether a stream is a terminal that obeys sequences for colors and the cursor. Windows is asked to."""
    if sys.platform == "win32":
        from serfmp.system.windows.terminal import enable_sequences

        return stream.isatty() and os.environ.get("TERM") != "dumb" and enable_sequences(stream)
    return stream.isatty() and os.environ.get("TERM", "") not in {"", "dumb"}


def is_closed_pipe(error: OSError) -> bool:
    """Return whether a write has failed because the reader of the pipe has closed it."""
    return isinstance(error, BrokenPipeError) or (sys.platform == "win32" and error.errno == errno.EINVAL)


if sys.platform == "win32":

    class Keyboard:
        """A context in which keys can be read from the console as they are pressed, and are not shown."""

        def __enter__(self) -> Self:
            return self

        def __exit__(self, *_: object) -> None:
            pass

        def read(self) -> str | None:
            """Return the keys that were pressed since the last call, as a POSIX terminal sends them."""
            from serfmp.system.windows.terminal import read_keys

            return read_keys()

else:

    class Keyboard:
        """A context in which keys can be read from standard input as they are pressed, and are not shown."""

        def __enter__(self) -> Self:
            import termios
            import tty

            self._before = termios.tcgetattr(sys.stdin)
            tty.setcbreak(sys.stdin)
            return self

        def __exit__(self, *_: object) -> None:
            import termios

            termios.tcsetattr(sys.stdin, termios.TCSADRAIN, self._before)

        def read(self) -> str | None:
            """Return the keys that were pressed since the last call, or None if the terminal is gone. Never wait."""
            import select

            data = b""
            while select.select([sys.stdin], [], [], 0)[0]:  # `poll` of macOS does not support terminals
                piece = os.read(sys.stdin.fileno(), 64)
                if not piece:
                    return None
                data += piece
            return data.decode("utf-8", "replace")
