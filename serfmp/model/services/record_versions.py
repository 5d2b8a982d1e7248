"""Identifies versions of a service record by hash, and computes and applies the differences between them.

A difference has the form of a record. It has the new and changed entries, and an empty entry for each removed one. So
the difference from an empty record is the new record itself.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping

from serfmp.model.definitions import RecordVersion
from serfmp.model.services.records import READ_BYTES, READ_INSTANCES, join_entries, split_entries
from serfmp.text.digests import blake2b
from serfmp.wire.errors import WireError

NO_RECORD = RecordVersion()


def make_version(entries: Mapping[str, bytes], level: int = zlib.Z_BEST_SPEED) -> RecordVersion:
    """Build a hashed service record from these entries, with this level of compression.

    Every agent does this at each change of a record. zlib's default level saves a sixth, in nearly three times as long.
    """
    if not entries:
        return NO_RECORD
    # The hash is that of the plain bytes, because two builds of zlib may compress them differently.
    joined = join_entries(entries)
    return RecordVersion(_hash(joined), zlib.compress(joined, level), sum(map(len, entries.values())))


def hash_record(record: bytes) -> str:
    """Decompress a node's encoded service instance list, and return its hash."""
    return _hash(zlib.decompress(record))


def _hash(joined: bytes) -> str:
    return blake2b(joined, digest_size=8).hexdigest()


def find_difference(old: RecordVersion, new: RecordVersion) -> bytes:
    """Return the compressed difference that turns `old` into `new`."""
    if not old.record:
        return new.record
    before, after = split_entries(old.record), split_entries(new.record)
    changed = {id: entry for id, entry in after.items() if before.get(id) != entry}
    removed = {id: b"" for id in before if id not in after}
    return zlib.compress(join_entries(changed | removed))


def apply_difference(old: RecordVersion, difference: bytes) -> RecordVersion:
    """Apply a delta to `old`. Raise `WireError` if the delta is invalid or the result too large."""
    merged = split_entries(old.record) | split_entries(difference)
    entries = {id: entry for id, entry in merged.items() if entry}
    size = sum(len(id.encode()) + len(entry) for id, entry in entries.items())
    if len(entries) > READ_INSTANCES or size > READ_BYTES:
        raise WireError(f"a service record is too large: {len(entries)} instances in {size} bytes")
    return make_version(entries)
