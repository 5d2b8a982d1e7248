"""Marks a constant as a limit for docs/internals/bounds.md: `NAME: Final[Annotated[int, Bound(...)]] = 64`."""

from __future__ import annotations

from typing import NamedTuple


class Bound(NamedTuple):
    """What happens at a limit. The first sentence of the constant's docstring says what is limited."""

    beyond: str
    """What happens beyond the limit."""
    counter: str = ""
    """Name of the metric that counts it."""
    memory: str = ""
    """Largest memory in bytes, if it exceeds 0.1 MiB and is no part of another limit.

    It is a product such as `it * 1024 * events.handlers.lanes:SLOTS`, in which `it` is the value of this constant.
    Numbers are estimates for one item whose content an attacker chooses.
    """
    process: str = ""
    """The process that has the limit, if the package of the constant does not imply it (`scripts/bounds.py`)."""
