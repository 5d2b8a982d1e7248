"""The copy of a named table."""

from serfmp.model.owned_tags import Drain
from serfmp.process import frame_codec, frames
from serfmp.process.table_copy import TableCopy

A, B, C = (Drain(owner, "", 1.0) for owner in "abc")


def test_a_snapshot_replaces_the_rows_when_it_is_complete_and_reports_only_differences():
    changes = []
    copy = TableCopy("t", Drain, lambda key, row: changes.append((key, row)))
    steps = [
        (True, True, {"a": A, "b": B}, {"a": A, "b": B}),
        (True, False, {"c": A}, {"a": A, "b": B}),  # the detector dies during this snapshot
        (True, False, {"a": A}, {"a": A, "b": B}),
        (False, True, {"d": C}, {"a": A, "d": C}),
        (False, False, {"a": None, "x": None}, {"d": C}),
    ]
    for first, last, rows, expected in steps:
        copy.update(frame_codec.decode(frame_codec.encode(frames.TableRows("t", first, last, rows))))
        assert copy.rows == expected
    assert changes == [("a", A), ("b", B), ("b", None), ("d", C), ("a", None)]


def test_in_slices_rows_take_effect_as_they_arrive_and_removals_at_the_end():
    changes = []
    copy = TableCopy("t", Drain, lambda key, row: changes.append((key, row)), in_slices=True)
    steps = [
        (True, True, {"a": A}, {"a": A}),
        (True, False, {"b": B}, {"a": A, "b": B}),
        (False, True, {"c": C}, {"b": B, "c": C}),
    ]
    for first, last, rows, expected in steps:
        copy.update(frame_codec.decode(frame_codec.encode(frames.TableRows("t", first, last, rows))))
        assert copy.rows == expected
    assert changes == [("a", A), ("b", B), ("c", C), ("a", None)]
