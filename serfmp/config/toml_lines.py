"""Finds the line numbers of TOML keys, because `tomllib` does not report them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import Final

_PART: Final = r"""(?:[\w-]+|"[^"]*"|'[^']*')"""
_KEY: Final = re.compile(rf"\s*(?:\[\[?([^\[\]]+)\]\]?\s*(?:#.*)?$|({_PART}(?:\s*\.\s*{_PART})*)\s*=)")
"""The header of a table or the key of a value, at the beginning of a line."""

_LONG_TEXT: Final = re.compile(r'"""(?:\\.|[^\\])*?"""' + "|'''.*?'''", re.DOTALL)


def find_bare_keys(text: str) -> dict[tuple[str, str], int]:
    """Return line numbers by (table, key). A quoted key keeps its quotes, so looking up its plain name fails."""
    lines: dict[tuple[str, str], int] = {}
    table = ""
    for number, found in _match_lines(text):
        if found[1]:
            table = re.sub(r"""[\s"']""", "", found[1])
        else:
            lines.setdefault((table, found[2]), number)  # a name with its quotation marks is never looked up
    return lines


def _match_lines(text: str) -> Iterator[tuple[int, re.Match[str]]]:
    """Yield the headers and keys with the numbers of their lines."""
    text = _LONG_TEXT.sub(lambda found: "\n" * found[0].count("\n"), text)
    for number, line in enumerate(text.split("\n"), 1):
        if found := _KEY.match(line):
            yield number, found


def toml_lines(text: str) -> dict[str, int]:
    """Return the line numbers of the keys and table headers in a valid TOML document.

    Keys inside inline tables (`{...}`) are not listed. Keys in other tables are named `table.key`, and repeated tables
    `table.0`, `table.1` and so on. A repeated key gets the line of its first occurrence.
    """
    lines: dict[str, int] = {}
    repeated: Counter[str] = Counter()
    table = ""
    for number, found in _match_lines(text):
        name = re.sub(r"""[\s"']""", "", found[1] or found[2])
        if found[1]:
            table = name
            if found[0].lstrip().startswith("[["):
                lines[f"{name}.{repeated[name]}"] = number
                repeated[name] += 1
        elif table:
            name = f"{table}.{name}"
        lines.setdefault(name, number)
    return lines
