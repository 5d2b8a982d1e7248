"""Marks a constant as a limit for scripts/manual/bounds.py: `NAME: Final[Annotated[int, Bound(...)]] = 64`."""

from __future__ import annotations

from typing import NamedTuple


class Bound(NamedTuple):
    """Annotates a limit constant with what happens on exceeding it.

    The annotated constant's docstring must first say what is limited.
    """

    beyond: str
    """What happens beyond the limit."""
    counter: str = ""
    """Name of the metric that counts the items or events over the limit."""
    memory: str = ""
    """A formula for the worst-case memory use in bytes; empty if at most 0.1 MiB or covered by another limit.

    It is a product such as `it * 1024 * events.handlers.lanes:SLOTS`, where `it` is the annotated constant's value.
    Literal numbers estimate one item's size, assuming malicious input.
    """
    process: str = ""
    """The process that enforces the limit. By default, `scripts/manual/bounds.py` infers it from the package name."""
