"""How well an agent knows its cluster, as the detector publishes it. See `serfmp.services.answers`."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

from serfmp.model.members import Member

OUTLOOK_TABLE: Final = "outlook"
"""Name of the detector's table whose only row is the `Outlook`, with an empty key."""

REMEMBERED_TABLE: Final = "remembered"
"""Name of the detector's table with a `Remembered` for each name."""


class Doubt(StrEnum):
    """Why an agent may not know all instances."""

    NONE = ""
    NEW = "new"
    """It has just started and has nothing to join. Members of an earlier agent at its address may still find it."""
    JOINING = "joining"
    """Its configured join has never succeeded."""
    MISSING = "missing"
    """It remembers members from before its start that it has not reached, or a seed may hide all services."""
    FETCHING = "fetching"
    """It has just learned of members whose records it still lacks."""
    CUT_OFF = "cut-off"
    """Members with services have failed while no member answered at all."""


class Outlook(msgspec.Struct, frozen=True, array_like=True):
    """How sure an agent is of its answers about services."""

    doubt: Doubt = Doubt.NONE
    reason: str = ""
    """The doubt as a sentence for the operator. Empty for `NONE` and `NEW`."""
    knows_members: bool = True
    """Whether the agent has a member list that is, or was, that of its cluster."""
    knows_names: bool = True
    """Whether it knows or remembers which services the cluster has."""


class Remembered(msgspec.Struct, frozen=True, array_like=True):
    """A member with services that the agent does not reach, with no evidence that the member is at fault."""

    member: Member
    """As it was last seen alive."""
    at: float
    """When that was, by the monotonic clock."""
    is_fresh: bool = False
    """Whether the agent has just restarted, and has had no time to reach the member."""
