"""What the types of the RPC protocol accept."""

import pytest

from serfmp.model.rpc_types import BOOLEAN, BYTES, INTEGER, TEXT, UNSIGNED, Fields, list_of, map_of
from serfmp.wire.errors import WireError

ROW = Fields(Name=TEXT, Port=INTEGER, Tags=map_of(TEXT))


@pytest.mark.parametrize(
    ("kind", "received", "value"),
    [
        (TEXT, None, ""),
        (TEXT, b"\xff", "\udcff"),
        (BYTES, "é", "é".encode()),
        (BYTES, [1, None], b"\1\0"),
        (BOOLEAN, None, False),
        (list_of(TEXT), {"a": "b"}, ("a", "b")),
        (ROW, {"Port": 1, "Later": 2}, ("", 1, {})),
        (ROW, ["a", 1], ("a", 1, {})),
    ],
)
def test_the_forms_that_serf_accepts_are_converted(kind, received, value):
    assert kind.read(received) == value


@pytest.mark.parametrize(("kind", "received"), [(TEXT, 1), (UNSIGNED, -1), (INTEGER, "1"), (ROW, "a"), (BYTES, [256])])
def test_other_values_are_refused(kind, received):
    with pytest.raises(WireError):
        kind.read(received)


def test_one_odd_row_of_a_long_list_is_converted_or_refused_like_a_single_one():
    rows = [ROW.write("a", port, {"role": "web"}) for port in range(300)]
    rows[200]["Tags"] = {"role": b"db"}
    assert list_of(ROW).read(rows) == tuple(map(ROW.read, rows))
    rows[299]["Port"] = "80"
    with pytest.raises(WireError):
        list_of(ROW).read(rows)
