"""The light rows of the commands agree with the records of the client, and fast paths with the plain ones."""

import dataclasses
import typing
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from serfmp.cli.output import table
from serfmp.client import CheckStatus, Client, Drain, Instance, Member
from serfmp.client.member_rows import MemberRow
from serfmp.model.rpc_commands import CHECK, DRAIN, INSTANCE, MEMBER
from serfmp.model.rpc_types import list_of
from serfmp.services.rows import CheckRow, DrainRow, InstanceRow
from serfmp.wire.errors import WireError

SEEDED = settings(derandomize=True, deadline=None, max_examples=200)


def test_a_row_of_a_member_has_the_fields_of_the_record():
    assert MemberRow._fields == tuple(field.name for field in dataclasses.fields(Member))


@pytest.mark.parametrize(
    ("row", "record", "fields"),
    [(InstanceRow, Instance, INSTANCE), (CheckRow, CheckStatus, CHECK), (DrainRow, Drain, DRAIN)],
)
def test_a_row_of_services_has_the_fields_of_the_record_in_the_order_of_the_answer(row, record, fields):
    assert row._fields == tuple(key.lower() for key in fields.keys)
    assert set(row._fields) == set(record.__struct_fields__)


ODD = st.sampled_from([None, True, 1, 1.5, "a", b"a", [], [1], {}, {"a": None}, {b"a": "b"}, {"a": b"b"}, {"a": 1}])
USUAL = MEMBER.write(bytes(4), 5, 5, 2, "one", 7946, 2, 5, 1, "alive", {"role": "web"})
MEMBERS = st.one_of(
    st.just(USUAL),
    st.builds(lambda key, value: {**USUAL, key: value}, st.sampled_from([*USUAL, "Other"]), ODD),
    st.sampled_from(list(USUAL)).map(lambda lost: {key: USUAL[key] for key in USUAL if key != lost}),
    st.just(list(USUAL.values())),
    ODD,
)


@SEEDED
@given(st.sampled_from([0, 1, 127, 300]), st.lists(MEMBERS, max_size=2))
def test_a_list_is_read_like_each_of_its_maps(usual, others):
    values = [USUAL] * usual + others
    try:
        expected = tuple(map(MEMBER.read, values))
    except WireError:
        with pytest.raises(WireError):
            list_of(MEMBER).read(values)
    else:
        assert repr(list_of(MEMBER).read(values)) == repr(expected)


@SEEDED
@given(st.lists(st.lists(st.text("ab |", max_size=4), min_size=1, max_size=4), max_size=4))
def test_a_table_pads_each_cell_but_the_last_of_its_row(rows):
    cells = [[cell.strip() for cell in "|".join(row).split("|")] for row in rows]

    def pad(column, cell):
        return cell.ljust(max(len(row[column]) for row in cells if column < len(row)))

    lines = ["  ".join([*map(pad, range(len(row) - 1), row), row[-1]]) for row in cells]
    assert table(rows) == "\n".join(lines).strip()


def test_the_hints_of_the_methods_can_be_evaluated():
    """Libraries that validate arguments do this."""
    assert typing.get_type_hints(Client.join)["addresses"] == Sequence[str]
    assert typing.get_type_hints(Client.members)["return"].__args__[0] == tuple[Member, ...]
