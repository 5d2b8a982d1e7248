"""Sets the process title that `ps` shows, with keys and tokens redacted."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Final

SECRET_FLAGS: Final = frozenset({"encrypt", "rpc-auth", "install", "use", "remove"})
"""The flags that take a secret, such as a key or token."""

_shown: Final[list[str]] = []
"""Holds the process title once it is set, so that it is set only once."""


def hide_secrets(words: Sequence[str], mask: str = "(secret)") -> list[str]:
    """Return the words of a command line, with `mask` for each key and token."""
    hidden = list(words)
    for index, word in enumerate(words):
        flag, equals, _value = word.partition("=")
        if flag.startswith("-") and flag.lstrip("-") in SECRET_FLAGS:
            if not equals:
                hidden[index + 1 : index + 2] = [mask for _ in words[index + 1 : index + 2]]
            elif hidden[index] == word:
                hidden[index] = f"{flag}={mask}"
    return hidden


def show_command_line() -> None:
    """Make process lists show the program and its arguments as typed, without secrets. Later calls do nothing.

    `pgrep -f`, `pidof` and `start-stop-daemon --name` find the agent by this title. `scripts/serfmp` passes its own
    name in the environment, because the interpreter replaces `argv[0]`.
    """
    if _shown:
        return
    from serfmp.system.title import set_title

    program = os.environ.get("SERFMP_PROGRAM", "" if sys.argv[0].endswith("__main__.py") else sys.argv[0]) or "serfmp"
    _shown.append(" ".join([program, *hide_secrets(sys.argv[1:])]))
    set_title(_shown[0], program.rpartition("/")[2])
    # Not earlier: the arguments are found by way of the first variable.
    os.environ.pop("SERFMP_PROGRAM", None)
