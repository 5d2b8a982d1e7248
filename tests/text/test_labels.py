"""Labels in the DNS for any name of a node."""

import re

from hypothesis import example, given
from hypothesis import strategies as st

from serfmp.text.labels import second_label, zone_label

LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


def test_a_name_that_is_a_label_only_loses_its_case():
    assert [zone_label(name) for name in ("Web-1", "a" * 63)] == ["web-1", "a" * 63]


def test_names_that_are_replaced_by_the_same_text_get_different_labels():
    names = ["a-b", "a.b", "a_b", "a" * 64, "a" * 65]
    assert len(set(map(zone_label, names))) == len(names)


@given(st.text())
@example("")
@example("-\udcff-")
@example("a" * 53 + "." * 20 + "b")
def test_any_name_has_two_valid_labels(name):
    first = zone_label(name)
    second = second_label(name, first)
    assert LABEL.fullmatch(first)
    assert LABEL.fullmatch(second)
    assert first != second
