"""Commands use light rows for members, from which the client makes its records."""

from dataclasses import fields

from serfmp.client import Member
from serfmp.client.member_rows import MemberRow


def test_a_row_has_the_fields_of_a_member_in_the_same_order():
    assert MemberRow._fields == tuple(field.name for field in fields(Member))
