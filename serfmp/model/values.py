"""What the detector publishes about retained values: their entries, and its doubt. `serfmp.values` has the rules."""

from __future__ import annotations

from typing import Final

import msgspec

VALUES_TABLE: Final = "values"
"""Name of the detector's table with a `ValueEntry` for each key, tombstones included."""

VALUES_DOUBT_TABLE: Final = "values-doubt"
"""Name of the detector's table whose only row is the `ValuesDoubt`, with an empty key."""

NEEDS_ORCHESTRATION: Final = (
    "retained values need orchestration: start the agent with -orchestration, or set orchestration = true"
)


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
