"""A copy of the member table and the core's statistics, from which the rpc process answers.

Reads therefore never reach the detector. The copy changes in the order in which the detector's state changed, together
with events and responses: a client that has the answer to a request also sees its effects.

Members are kept encoded, because objects would take several times as much memory.
"""

from __future__ import annotations

from collections import Counter
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from serfmp.filters import member_filter
from serfmp.io.rpc import encoding
from serfmp.model import plain
from serfmp.model.members import Member, MemberStatus
from serfmp.process import frames
from serfmp.process.packing import pack, unpack

if TYPE_CHECKING:
    from collections.abc import Mapping

_SHARED_TAGS: Final = 512
"""Number of different encoded tags that are kept to share them among members."""

_Table: TypeAlias = "dict[str, tuple[bytes, MemberStatus, bytes]]"
"""Members by name, in the order in which they became known: encoded, with status and encoded tags for filters."""


class Replica:
    """The copy. It is updated with the frames of the detector."""

    def __init__(self) -> None:
        self.complete = False
        """Whether a complete member table has been received."""
        self.lifecycle = ""
        self._stats: dict[str, str] = {}
        self._table: _Table = {}
        self._incoming: _Table = {}
        """A new member table, which replaces the current one when it is complete."""
        self._encoded: bytes | None = None
        """The answer to `members`, until a member changes."""
        self._counts: Counter[MemberStatus] | None = None

    def update(self, frame: Any) -> None:
        """Apply a frame of the detector."""
        match frame:
            case frames.DetectorState(lifecycle, stats):
                self.lifecycle = lifecycle
                self._stats = dict(stats)
                return
            case frames.MemberRows(first, last, rows):
                if first:
                    self._incoming = {}
                self._incoming.update(map(_encode, rows))
                if last:
                    self._table, self._incoming = self._incoming, {}
                    self.complete = True
            case frames.MemberRow(row):
                self._table.update([_encode(row)])
            case frames.MemberRemoved(name):
                self._table.pop(name, None)
        self._encoded = self._counts = None

    def member(self, name: str) -> Member | None:
        """Return the member with this name."""
        return encoding.decode_member(self._table[name][0]) if name in self._table else None

    def tags(self, name: str) -> dict[str, str] | None:
        """Return the tags of the member with this name, in alphabetical order."""
        return unpack(self._table[name][2]) if name in self._table else None

    def counts(self) -> Counter[MemberStatus]:
        """Return the number of members by status."""
        if self._counts is None:
            self._counts = Counter(status for _, status, _ in self._table.values())
        return self._counts

    def names(self) -> list[str]:
        """Return the names of all members, in the order in which they became known."""
        return list(self._table)

    def encode_members(self) -> bytes:
        """Return the answer to `members`."""
        if self._encoded is None:
            self._encoded = encoding.encode_members([encoded for encoded, _, _ in self._table.values()])
        return self._encoded

    def encode_filtered(self, tags: Mapping[str, str], status: str, name: str) -> bytes:
        """Return the answer to `members-filtered`. Raise `UserError` for an invalid regular expression."""
        if not (tags or status or name):
            return self.encode_members()
        name_pattern = member_filter(name) if name else None
        status_pattern = member_filter(status) if status else None
        tag_patterns = [(key, member_filter(expression)) for key, expression in tags.items()]
        statuses = {item for item in MemberStatus if status_pattern is None or status_pattern.matches(item.label)}

        @cache  # many members have equal tags
        def has_tags(encoded: bytes) -> bool:
            found = unpack(encoded)
            return all(pattern.matches(found.get(key, "")) for key, pattern in tag_patterns)

        return encoding.encode_members(
            [
                encoded
                for node, (encoded, node_status, node_tags) in self._table.items()
                if node_status in statuses
                and (not tag_patterns or has_tags(node_tags))
                and (name_pattern is None or name_pattern.matches(node))
            ]
        )

    def serf_stats(self) -> dict[str, str]:
        """Return the section `serf` of `stats`. Members are counted here, so that it agrees with `members`."""
        counts = self.counts()
        return {
            **self._stats,
            "members": str(len(self._table)),
            "failed": str(counts[MemberStatus.FAILED]),
            "left": str(counts[MemberStatus.LEFT]),
        }


def _encode(row: Any) -> tuple[str, tuple[bytes, MemberStatus, bytes]]:
    """Return an item of the member table."""
    member = plain.from_plain(row)
    tags = pack(dict(sorted(member.tags.items())))
    return member.name, (encoding.encode_member(member), member.status, _share(tags))


@lru_cache(maxsize=_SHARED_TAGS)
def _share(encoded: bytes) -> bytes:
    """Return an earlier object with the same bytes, if there is one."""
    return encoded
