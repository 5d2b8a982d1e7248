"""Finds the instances that a change of a member affects.

A host can have hundreds of instances, and a change of one of them replaces its whole record. Comparing the encoded
entries takes a small fraction of the time that decoding them would.
"""

from __future__ import annotations

from functools import lru_cache
from operator import attrgetter

from serfmp.model.members import Member
from serfmp.model.services.instances import (
    DRAIN_TAG,
    OFFERING_STATUSES,
    TAG_PREFIX,
    Instance,
    Owner,
    instances_of,
    read_instance,
)
from serfmp.model.services.records import split_entries
from serfmp.wire.address import to_text

# Each record is needed twice: as the new one, and at the next change as the old one.
_split_entries = lru_cache(maxsize=2)(split_entries)


def find_changes(old: Member | None, new: Member | None) -> tuple[list[Instance], list[Instance]]:
    """Return a member's instances before and after a change, sorted by service and ID.

    An unchanged instance is in both lists or in neither. Do not mutate the lists.
    """
    if old is not None and new is not None and _describe(old) == _describe(new):
        if old.record == new.record or new.status.label not in OFFERING_STATUSES:
            return [], []
        owner = Owner(new.name, to_text(new.address), new.status.label, DRAIN_TAG in new.tags)
        before, after, has_tag = _compare_records(owner, old.record, new.record)
        # An entry can hide the instance that a `svc.` tag describes, so that one may have changed with it.
        if not has_tag and not any(TAG_PREFIX + instance.id in new.tags for instance in (*before, *after)):
            return before, after
    return instances_of(old) if old else [], instances_of(new) if new else []


def _describe(member: Member) -> tuple[object, ...]:
    """Return all that a member's instances depend on, apart from its record."""
    tags = {key: value for key, value in member.tags.items() if key.startswith(TAG_PREFIX) or key == DRAIN_TAG}
    return member.address, member.status, tags


@lru_cache(maxsize=1)  # a process has several readers of each change
def _compare_records(owner: Owner, old: bytes, new: bytes) -> tuple[list[Instance], list[Instance], bool]:
    """Return the instances of the entries that differ, and whether any of them has a `svc.` tag too."""
    entries = _split_entries(old), _split_entries(new)
    before, after = (
        [read_instance(owner, id, entry) for id, entry in own.items() if other.get(id) != entry]
        for own, other in (entries, entries[::-1])
    )
    return _sort_valid(before), _sort_valid(after), any(has_tag for _, has_tag in (*before, *after))


def _sort_valid(decoded: list[tuple[Instance | None, bool]]) -> list[Instance]:
    return sorted((instance for instance, _ in decoded if instance is not None), key=attrgetter("key"))
