"""Rows of the member table."""

import msgspec

from serfmp.model.members import Member, MemberStatus
from tests.model.samples import member


def test_statuses_have_the_numbers_and_labels_of_serf():
    assert [MemberStatus(number).label for number in range(5)] == ["none", "alive", "leaving", "left", "failed"]


def test_a_row_from_before_members_had_a_version_is_read():
    fields = msgspec.to_builtins(member("a"), builtin_types=(bytes,))
    older = fields[: 1 + Member.__struct_fields__.index("version")]  # the tag comes first
    assert msgspec.convert(older, Member) == member("a")
