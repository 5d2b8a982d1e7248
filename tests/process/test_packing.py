"""The two libraries behind `pack` and `unpack` agree."""

import msgpack
from hypothesis import given
from hypothesis import strategies as st

from serfmp.process.packing import pack, unpack

TEXTS = st.text() | st.binary().map(lambda data: data.decode(errors="surrogateescape"))
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False) | st.binary() | TEXTS,
    lambda values: st.lists(values) | st.dictionaries(TEXTS, values),
    max_leaves=10,
)


@given(VALUES)
def test_a_value_has_the_same_bytes_and_comes_back_whether_or_not_its_text_is_utf8(value):
    assert pack(value) == msgpack.packb(value, unicode_errors="surrogateescape")
    assert pack([value, "\udcff"]) == b"\x92" + pack(value) + b"\xa1\xff"
    assert unpack(pack(value)) == value
