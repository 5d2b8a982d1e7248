"""What the failure detector has observed of a node, as clients and the page get it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Evidence:
    """An observation about the state of a node."""

    at: float
    """Seconds since the epoch."""
    finding: str
    by: str
    """The node that made the observation."""
    source: str
    """Address of the node that reported the observation. Empty if the agent made the observation itself."""
    score: int
    """Health score of the agent at that time."""
    late: float
    """Seconds for which the agent's event loop was delayed at that time."""
    facts: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class History:
    """The observations that led to a node's state, the oldest first."""

    node: str
    status: str
    now: float
    """The agent's time when it answered, in seconds since the epoch."""
    entries: tuple[Evidence, ...]
