"""Formats counts, such as "3 nodes", and abbreviates long lists."""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice


def counted(number: int, singular: str, plural: str = "") -> str:
    """Format a count, such as `1 member` or `2 members`. Pass `plural` for irregular forms like `entries`."""
    return f"{number} {singular if number == 1 else plural or singular + 's'}"


def first_few(texts: Collection[str], limit: int) -> str:
    """Join at most `limit` strings and count the rest, as in `a, b and 20 more`."""
    return ", ".join(islice(texts, limit)) + and_more(len(texts) - limit)


def and_more(omitted: int, separator: str = " ") -> str:
    """Return the end of a list that omits this many items, such as ` and 20 more`; empty if it omits none."""
    return f"{separator}and {omitted} more" if omitted > 0 else ""
