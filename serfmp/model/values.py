"""Retained values: their entries, the rule for keys, and the limits (docs/values.md)."""

from __future__ import annotations

import re
from typing import Annotated, Final

import msgspec

from serfmp.bound import Bound
from serfmp.errors import UserError

VALUES_TABLE: Final = "values"
"""Name of the detector's table with a `ValueEntry` for each key, tombstones included."""

VALUES_DOUBT_TABLE: Final = "values-doubt"
"""Name of the detector's table whose only row is the `ValuesDoubt`, with an empty key."""

KEY_LIMIT: Final[Annotated[int, Bound("the write is refused", process="detector")]] = 128
"""Maximum number of bytes of the key of a retained value."""

VALUE_LIMIT: Final[Annotated[int, Bound("the write is refused", process="detector")]] = 64 * 1024
"""Maximum number of bytes of a retained value."""

KEYS_LIMIT: Final[Annotated[int, Bound("a write of a new key is refused", process="detector")]] = 1024
"""Maximum number of keys with a retained value."""

MAP_LIMIT: Final[Annotated[int, Bound("a write that adds bytes is refused", process="detector")]] = 1024 * 1024
"""Maximum number of bytes of all retained values, without their keys."""

CLOCK_TOLERANCE: Final = 60_000
"""Milliseconds by which a version may be ahead of the local clock without a warning."""

NEEDS_ORCHESTRATION: Final = (
    "retained values need orchestration: start the agent with -orchestration, or set orchestration = true"
)

_PART: Final = r"(?!\.\.?(?:/|\Z))[A-Za-z0-9_.:@+-]+"
_KEY: Final = rf"(?!-){_PART}(?:/{_PART})*"


class ValueEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest write of a key."""

    key: str
    version: int
    """Milliseconds since the epoch at the write, or more if the writer knew a version that high."""
    writer: str
    """Name of the node that made the write."""
    value: bytes | None
    """None in a tombstone: the key is deleted."""
    digest: bytes = b""
    """A hash of the fields above, with 8 bytes. It identifies the write, because two writes can have one version."""
    by: str = ""
    """`USER@HOST` of the command, as its client claims; empty if unknown. Not hashed: version 0.2.0 drops it."""

    @property
    def rank(self) -> tuple[int, bytes]:
        """The order of the writes of one key: the highest wins."""
        return self.version, self.digest


class ValuesDoubt(msgspec.Struct, frozen=True, array_like=True):
    """Whether an agent may lack keys, because it has not compared its map with that of a peer."""

    reason: str = ""
    """The doubt as a sentence for the operator; empty if the agent is sure."""
    is_partial: bool = False
    """Whether the map has never been complete. Otherwise it is only old, such as the file of an earlier agent."""

    def forbids(self, *, is_empty: bool, is_list: bool) -> bool:
        """Return whether a read must fail, because its answer would deny keys without evidence."""
        return bool(self.reason) and (is_empty or (is_list and self.is_partial))


def validate_key(key: str) -> None:
    """Raise `UserError` for an invalid key. A valid one is safe as a relative file name and in a URL."""
    if len(key) > KEY_LIMIT:
        raise UserError(f"the key has {len(key)} characters; the maximum is {KEY_LIMIT}")
    if not re.fullmatch(_KEY, key):
        raise UserError(
            f"{key!r} is not a valid key: use letters, digits and _.:@+- in parts between slashes, as in app/config; "
            "no part may be empty, '.' or '..', and the key must not begin with '-'"
        )


def describe_lead(milliseconds: int) -> str:
    """Return how far a version is ahead of the clock, such as `3 hours in the future`."""
    minutes = round(milliseconds / 60_000)
    for unit, length in ("day", 24 * 60), ("hour", 60):
        if minutes >= 2 * length:
            return f"{round(minutes / length)} {unit}s in the future"
    return f"{minutes} minute{'' if minutes == 1 else 's'} in the future"
