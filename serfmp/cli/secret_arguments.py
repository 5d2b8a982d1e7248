"""Finds the secrets on a command line that may be mistyped. See `serfmp.text.redaction`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from serfmp.cli.command import Command, takes_words
from serfmp.cli.flags import is_flag
from serfmp.cli.title import SECRET_FLAGS
from serfmp.text.command_lines import is_file_name
from serfmp.text.redaction import LONG, find_by_shape, find_in_seed

_SETTINGS: Final = frozenset({"encrypt", "encrypt-key", "read-token", "register-token", "rpc-auth"})
"""The agent's secret settings, spelled as flags. Users try them, although most have no flag."""


def find_secrets(args: Sequence[str], command: Command | None) -> Iterator[str]:
    """Yield the secrets in the arguments of a command, or of an unknown one."""
    # In other commands, `-remove` may be a misspelling of a flag that takes an ordinary value.
    secret_flags = _SETTINGS | SECRET_FLAGS.intersection(command.flags if command else ())
    has_words = command is None or takes_words(command)
    yield from find_by_shape(" ".join(args))
    for word, following in zip(args, [*args[1:], ""], strict=False):
        dashes, name, sign, value = re.findall(r"(?s)^(-*)([\w-]*)([=:]?)(.*)", word)[0]
        name = name.replace("_", "-")
        # After `-rpc-auth=$UNSET`, the next word is an ordinary argument if the command takes any.
        is_value_next = dashes and not value and not (sign and has_words) and not is_flag(following)
        given = following if is_value_next else value
        # Without a dash, a short value may be that of a tag, such as encrypt=true.
        is_secret = name in secret_flags if dashes else name in _SETTINGS and len(given) >= LONG
        if is_secret and not is_file_name(given):
            yield given
        elif dashes and name in {"join", "retry-join"}:
            yield from find_in_seed(given)
        elif name in {"exec", "provider"}:
            yield from find_in_seed(word)
