"""Which members have stored and applied a key-value write, and whether that suffices (docs/guides/values.md)."""

from __future__ import annotations

from enum import StrEnum

import msgspec


class ValueState(StrEnum):
    """How far a member has got in storing and applying a key-value write."""

    APPLIED = "applied"
    """All of the member's handlers for the key have succeeded."""
    STORED = "stored"
    """The member stored the write, and has no handler for the key."""
    PENDING = "pending"
    FAILED = "failed"
    """One of the member's handlers failed to apply the write."""
    REPLACED = "replaced"
    """The member has another write of the key that supersedes this write."""
    LACKING = "lacking"
    DOWN = "down"
    """The member has failed, or the agent has not reached it since starting."""
    UNKNOWN = "unknown"
    """The member has not answered, or cannot say."""

    @classmethod
    def read(cls, text: str) -> ValueState:
        """Return the state with this name, or `UNKNOWN` for a state from a later release."""
        return next((state for state in cls if state == text), cls.UNKNOWN)


class Goal(StrEnum):
    """The stage that a write must reach on each live member before a wait ends."""

    ANSWERED = "answered"
    STORED = "stored"
    APPLIED = "applied"


class MemberValue(msgspec.Struct, frozen=True, array_like=True):
    """The progress of a key-value write on one member."""

    node: str
    is_stored: bool
    """Whether the member has confirmed that its disk has the write, or a superseding write."""
    state: ValueState
    detail: str = ""
    is_absent: bool = False
    """Whether the member has failed and is left out when counting a majority.

    Always False while the local agent may be partitioned, since the member could still be running.
    """

    @property
    def is_applied(self) -> bool:
        """Whether the member has stored the write, and its handlers for the key, if any, succeeded."""
        return self.state in {ValueState.APPLIED, ValueState.STORED}


class ValueStatus(msgspec.Struct, frozen=True, array_like=True):
    """The replication status of a key-value write on all current members that have `orchestration` enabled.

    `members` is sorted by name, and includes failed members.
    """

    version: int
    members: tuple[MemberValue, ...]
    doubt: str = ""
    """Why `members` may be incomplete; normally empty."""

    @property
    def lacking(self) -> tuple[str, ...]:
        """Names of the members that have not confirmed the write, including failed ones."""
        return tuple(member.node for member in self.members if not member.is_stored)

    @property
    def has_majority(self) -> bool:
        """Whether a majority of the members, not counting those with `is_absent`, is known to have stored the write."""
        stored = [member.is_stored for member in self.members if not member.is_absent]
        return not self.doubt and 2 * sum(stored) > len(stored)

    @property
    def missing(self) -> tuple[str, ...]:
        """The members that must still confirm the write. Failed members are excused once a majority has stored it."""
        if not self.has_majority:
            return self.lacking
        return tuple(one.node for one in self.members if not one.is_stored and one.state is not ValueState.DOWN)
