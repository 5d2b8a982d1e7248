"""A copy of the detector's member table and statistics, from which another process answers reads.

Pass `Replica.update` every frame of a `DetectorChannel` with `members=True`. The copy changes in the order in which the
detector's state changed, together with events and responses: a client that has the answer to a request also sees its
effects. After a restart of the detector the whole table arrives again, and only the differences are reported.

Members are kept encoded, as RPC clients get them, because objects would take several times as much memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Final, TypeAlias

from msgspec.structs import replace

from serfmp.model import rpc_commands as rpc
from serfmp.model.definitions import OWN_RECORD_TABLE, RECORD_TAG, RecordVersion
from serfmp.model.members import Member, MemberStatus
from serfmp.model.rpc_commands import member_map
from serfmp.process import frames
from serfmp.process.packing import pack, unpack
from serfmp.process.table_copy import TableCopy

_SHARED_TAGS: Final = 512
"""Size of the cache that lets members with identical tags share one encoded copy."""

Row: TypeAlias = tuple[bytes, MemberStatus, bytes]
"""An encoded member, followed by its status and its encoded tags, which filters need."""


class Replica:
    """A process's local copy of the detector's member table and statistics."""

    def __init__(self) -> None:
        self.complete = False
        """Whether a complete member table has been received."""
        self.lifecycle = ""
        self.rows: dict[str, Row] = {}
        """Members by name, in the order in which they became known."""
        self.versions: dict[str, str] = {}
        """The serfmp version by member name, for the members that announce one."""
        self.records: dict[str, bytes] = {}
        """Each member's encoded service instances, if any, by member name."""
        self.on_change: list[Callable[[str, Member | None], None]] = []
        """Called with the name and the new state of each member that has changed; None if it was removed."""
        self.on_replace: list[Callable[[Member | None, Member | None], None]] = []
        """Called after `on_change` with the member's previous and new state."""
        self.on_table: list[Callable[[], None]] = []
        """Called when a whole member table has arrived."""
        self.own_record = TableCopy(OWN_RECORD_TABLE, RecordVersion, self._on_own_record)
        """A copy of the local node's service record.

        It ensures that a client that registers a service sees that service in its very next read.
        """
        self._stats: dict[str, str] = {}
        self._unconfirmed: set[str] | None = None
        """While a snapshot is loading, the known members that it has not listed yet; otherwise None."""
        self._counts: Counter[MemberStatus] | None = None

    @property
    def is_loading(self) -> bool:
        """Whether a snapshot of the member table is still being received."""
        return self._unconfirmed is not None

    def update(self, frame: frames.Frame) -> None:
        """Apply a message from the detector. Messages that carry no replicated state are ignored."""
        match frame:
            case frames.DetectorState(lifecycle, stats):
                self.lifecycle, self._stats = lifecycle, stats
            case frames.MemberRows(first, last, rows):
                self._load(rows, first=first, last=last)
            case frames.MemberRow(row):
                self._set(row)
            case frames.MemberRemoved(name):
                self._remove(name)

    def member(self, name: str) -> Member | None:
        """Return the member with this name."""
        return _decode(self.rows[name], self.records.get(name, b"")) if name in self.rows else None

    def members(self) -> Iterator[Member]:
        """Decode and yield all members. This is slow, so frequent readers should use `on_change` instead."""
        return (_decode(row, self.records.get(name, b"")) for name, row in self.rows.items())

    def counts(self) -> Counter[MemberStatus]:
        """Return the number of members by status."""
        if self._counts is None:
            self._counts = Counter(status for _, status, _ in self.rows.values())
        return self._counts

    def serf_stats(self) -> dict[str, str]:
        """Return the `serf` section of `stats`, with member counts from this replica to match the `members` command."""
        counts = self.counts()
        return {
            **self._stats,
            "members": str(len(self.rows)),
            "failed": str(counts[MemberStatus.FAILED]),
            "left": str(counts[MemberStatus.LEFT]),
        }

    def _load(self, members: list[Member], *, first: bool, last: bool) -> None:
        if first or self._unconfirmed is None:
            self._unconfirmed = set(self.rows)
        for member in members:
            self._unconfirmed.discard(member.name)
            self._set(member)
        if last:
            for name in sorted(self._unconfirmed):
                self._remove(name)
            self._unconfirmed, self.complete = None, True
            for callback in self.on_table:
                callback()

    def _on_own_record(self, name: str, _record: RecordVersion | None) -> None:
        if member := self.member(name):
            self._set(replace(member, version=self.versions.get(name, "")))

    def _set(self, member: Member) -> None:
        if own := self.own_record.rows.get(member.name):
            # Update the hash tag too, because clients treat a record with a different hash as outdated.
            tags = {**member.tags, RECORD_TAG: own.digest}
            if not own.digest:
                del tags[RECORD_TAG]
            member = replace(member, tags=tags, record=own.record)
        row = pack(member_map(member)), member.status, _share(pack(dict(sorted(member.tags.items()))))
        known = self.rows.get(member.name), self.versions.get(member.name, ""), self.records.get(member.name, b"")
        if known != (row, member.version, member.record):
            former = self.member(member.name) if self.on_replace else None
            self.rows[member.name] = row
            self.versions.pop(member.name, None)
            if member.version:
                self.versions[member.name] = member.version
            self.records.pop(member.name, None)
            if member.record:
                self.records[member.name] = member.record
            self._report(member.name, former, member)

    def _remove(self, name: str) -> None:
        if former := self.member(name):
            del self.rows[name]
            self.versions.pop(name, None)
            self.records.pop(name, None)
            self._report(name, former, None)

    def _report(self, name: str, former: Member | None, member: Member | None) -> None:
        self._counts = None
        for callback in self.on_change:
            callback(name, member)
        for compare in self.on_replace:
            compare(former, member)


def _decode(row: Row, record: bytes) -> Member:
    found: rpc.Member = unpack(row[0])
    gossip = found["ProtocolMin"], found["ProtocolMax"], found["ProtocolCur"]
    versions = *gossip, found["DelegateMin"], found["DelegateMax"], found["DelegateCur"]
    return Member(found["Name"], found["Addr"], found["Port"], found["Tags"], row[1], versions, record=record)


@lru_cache(maxsize=_SHARED_TAGS)
def _share(encoded: bytes) -> bytes:
    """Intern encoded tags: return a cached equal object if there is one, to save memory."""
    return encoded
