"""The record of handled writes: what it forgets, and how it merges those of version 0.2.0."""

from serfmp.values.handled import ABSENT_LIMIT, REMOVED_LIMIT, HandledWrites
from serfmp.values.value_map import as_entry


def make_entry(key, version=1):
    return as_entry((key, version, "writer", b"x"))


def test_the_removed_handler_that_has_not_run_for_longest_is_forgotten():
    handled = HandledWrites({"present"}, {})
    removed = [f"removed{number}" for number in range(REMOVED_LIMIT)]
    for identity in ("present", *removed, removed[0], "last"):
        handled.add(identity, make_entry("a"))
    assert handled.digests.keys() == {"present", removed[0], *removed[2:], "last"}


def test_only_keys_that_the_map_lacks_are_forgotten():
    handled = HandledWrites({"handler"}, {"present": make_entry("present")})
    absent = [f"absent{number}" for number in range(ABSENT_LIMIT + 1)]
    for key in ("present", *absent):
        handled.add("handler", make_entry(key))
    assert list(handled.digests["handler"]) == ["present", *absent[1:]]


def test_a_write_counts_as_handled_if_any_merged_record_has_it():
    old, present = make_entry("a", 1), make_entry("a", 2)
    for order in (old, present), (present, old):
        handled = HandledWrites({"handler"}, {"a": present})
        for entry in order:
            handled.merge({"handler": {"a": entry.digest}})
        assert handled.last("handler", "a") == present.digest
