"""Reads single key presses for full-screen commands, and restores the terminal if a signal stops or kills them."""

from __future__ import annotations

import os
import select
import sys
from typing import Final, Self

if sys.platform == "win32":
    from serfmp.system.windows.terminal import read_keys

    class Keyboard:
        """A context in which keys can be read from the console as they are pressed, and are not shown."""

        def __init__(self, *, has_screen: bool = False) -> None:
            pass

        def __enter__(self) -> Self:
            return self

        def __exit__(self, *_: object) -> None:
            pass

        def read(self) -> str | None:
            """Return the keys that were pressed since the last call, as a POSIX terminal sends them."""
            return read_keys()

else:
    import signal
    import termios
    import tty
    from contextlib import suppress

    _ENTER_SCREEN: Final = b"\x1b[?1049h\x1b[?25l"
    """Switches to the alternate screen, and hides the cursor."""
    _LEAVE_SCREEN: Final = b"\x1b[?1049l\x1b[?25h"

    _WRITE_TIME_S: Final = 1.0
    """Maximum seconds that a signal waits for a terminal that accepts no output, as after Ctrl-S."""

    class Keyboard:
        """A context in which keys can be read from standard input as they are pressed, and are not shown.

        SIGTERM, SIGQUIT and Ctrl-Z restore the terminal before they take effect. With `has_screen`, they also leave the
        alternate screen. `fg` returns to it, and the caller must redraw it periodically.
        """

        def __init__(self, *, has_screen: bool = False) -> None:
            self._has_screen = has_screen
            numbers = (signal.SIGTERM, signal.SIGQUIT, signal.SIGTSTP)
            self._handlers = {number: signal.getsignal(number) for number in numbers}

        def __enter__(self) -> Self:
            self._before = termios.tcgetattr(sys.stdin)
            self._take_terminal()
            return self

        def __exit__(self, *_: object) -> None:
            self._restore_handlers()
            termios.tcsetattr(sys.stdin, termios.TCSADRAIN, self._before)

        def _take_terminal(self) -> None:
            # In a background job, the kernel stops the process here until `fg`. `setcbreak` must come afterwards, or it
            # would start from the modes of the shell's line editor, in which zsh has disabled Ctrl-Z.
            termios.tcsetattr(sys.stdin, termios.TCSADRAIN, self._before)
            tty.setcbreak(sys.stdin)
            for number, handler in self._handlers.items():
                if handler is not signal.SIG_IGN:
                    signal.signal(number, self._on_signal)

        def _restore_handlers(self) -> None:
            for number, handler in self._handlers.items():
                signal.signal(number, handler)

        def _on_signal(self, number: int, _frame: object) -> None:
            self._restore_handlers()  # so that `kill` ends a stopped job, which no longer has the terminal
            # If Ctrl-Z stopped a wrapper script first, this is a background job by now, and would get SIGTTOU.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
            self._switch_screen(_LEAVE_SCREEN)
            with suppress(termios.error):  # the terminal may be gone
                termios.tcsetattr(sys.stdin, termios.TCSANOW, self._before)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            signal.raise_signal(number)  # returns when a stopped process continues
            self._take_terminal()
            self._switch_screen(_ENTER_SCREEN)

        def _switch_screen(self, sequence: bytes) -> None:
            # Not through `sys.stdout`, because the signal may have interrupted a write to it.
            with suppress(OSError):
                if self._has_screen and select.select([], [1], [], _WRITE_TIME_S)[1]:
                    os.write(1, sequence)

        def read(self) -> str | None:
            """Return the keys that were pressed since the last call, or None if the terminal is gone. Never wait."""
            data = b""
            while select.select([sys.stdin], [], [], 0)[0]:  # `poll` of macOS does not support terminals
                piece = os.read(sys.stdin.fileno(), 64)
                if not piece:
                    return None
                data += piece
            return data.decode("utf-8", "replace")
