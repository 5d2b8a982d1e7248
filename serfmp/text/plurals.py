"""Numbers with their nouns, for texts that people read."""

from __future__ import annotations


def counted(number: int, singular: str, plural: str = "") -> str:
    """Return `1 member` or `2 members`. `plural` is needed if it is more than an added s, as in `members have`."""
    return f"{number} {singular if number == 1 else plural or singular + 's'}"
