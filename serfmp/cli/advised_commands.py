"""Finds the commands that a message advises, so that a terminal can show each on a line of its own.

Messages are plain strings without markup, because scripts and JSON get the same text. So `serfmp.client.advice`
remembers the commands that this process has built, and those are found exactly, whatever their arguments.

Fixed texts, and those that an agent has sent, are recognized by their wording: a colon or a word such as "run",
then a program that we advise. Such a command ends with its clause.

A reported text, such as the reason for a drain, may say "do not run serfmp undrain". So it is never split at commands.
"""

from __future__ import annotations

import re
from typing import Final

from serfmp.cli.catalog import COMMANDS
from serfmp.client.advice import advised_commands
from serfmp.text.escaping import visible

_PROGRAM: Final = rf"(?:serfmp (?:{'|'.join(COMMANDS)})|systemctl|journalctl|chmod|chown|usermod|\S+ -m pip)(?![\w=:-])"
_INTRODUCED: Final = rf"(?:(?<=: )|(?<=[Rr]un )|(?<=with )|(?<=[Uu]se )|(?<=see )|(?<=, or )){_PROGRAM}"

_WORD: Final = r"""(?:'[^']*'|"[^"]*"|\$\([^)]*\)|[^ '",;.()]|[,.](?=[^ ]))+"""
"""A word of a shell command, without the punctuation of the sentence around it."""
_PROSE: Final = r"(?:again|and|as|before|for|if|in|instead|on|or|there|to|when|with|without)(?![^ ,;.])"
"""The words with which our sentences continue after a command."""

_WORDED: Final = rf"{_INTRODUCED}(?: (?!{_PROSE}){_WORD}|; {_PROGRAM})*"
_QUOTED: Final = rf"(?<= )'(?P<quoted>serfmp (?:{'|'.join(COMMANDS)})\b[^']*)'(?= |[,;.]|$)"


def split_at_commands(text: str) -> list[tuple[str, str]]:
    """Split a line into (prose, command) pairs. The last command is "" if the line ends with prose.

    The comma, semicolon or period after a command is dropped, because it would be copied with the command.
    """
    parts = []
    while found := _find_command(text):
        prose, text = text[: found.start()], text[found.end() :]
        parts.append((prose, found["quoted"] if found.lastgroup else found[0]))
        text = text.lstrip(".,; ")
    return [*parts, (text, "")] if text or not parts else parts


def find_mentions(text: str) -> list[range]:
    """Return the places of what looks like a command, in a text that is not our advice."""
    return [range(*found.span()) for found in re.finditer(f"{_WORDED}|{_QUOTED}", text)]


def _find_command(text: str) -> re.Match[str] | None:
    """Return the first command in a text. If one command is the beginning of another, return the longer one."""
    known = [rf"(?<![^ ]){re.escape(line)}(?![\w-])" for line in set(map(visible, advised_commands)) if line in text]
    matches = [found for pattern in (*known, _WORDED, _QUOTED) if (found := re.search(pattern, text))]
    return min(matches, key=lambda found: (found.start(), -found.end()), default=None)
