"""The rules and limits of the map."""

from random import Random

import pytest

from serfmp.errors import UserError
from serfmp.model.values import validate_key
from serfmp.values import value_map
from serfmp.values.limits import KEYS_LIMIT, STORE_LIMIT, VALUE_LIMIT
from serfmp.values.value_map import TOMBSTONES_LIMIT, ValueMap, in_parts, read_entry

CLOCK = 1_700_000_000_000


def empty_map():
    return ValueMap((), lambda _key, _entry: None)


def entry(key, version, value=b"", writer="w"):
    return read_entry((key, version, writer, value), CLOCK)


def write(values, key, value, clock=CLOCK):
    assert values.put(values.prepare(key, value, "own", clock))


@pytest.mark.parametrize("seed", range(20))
def test_merges_give_the_same_map_in_any_order(seed):
    rng = Random(seed)
    entries = [
        entry(rng.choice("abc"), rng.randint(1, 3), rng.choice((None, b"", b"x")), rng.choice("vw")) for _ in range(12)
    ]
    first, second = empty_map(), empty_map()
    for one, other in zip(entries * 2, rng.sample(entries * 2, 24), strict=True):
        first.merge(one)
        second.merge(other)
    winners = {found.key: found for found in sorted(entries, key=lambda found: (found.version, found.digest))}
    assert first.entries == second.entries == winners
    assert first.total == second.total == sum(int.from_bytes(one.digest) for one in winners.values()) % 2**64
    assert first.size == sum(len(found.value or b"") for found in winners.values())


@pytest.mark.parametrize("key", ["a", "app/config.json", "A_b-c/d:e@f+g/.h/..i", "x" * 128])
def test_a_key_is_accepted(key):
    validate_key(key)


@pytest.mark.parametrize("key", ["", "/a", "a/", "a//b", "..", "a/../b", "a/.", "-a", "a b", "a\n", "é", "x" * 129])
def test_a_key_that_is_unsafe_as_a_file_name_is_refused(key):
    with pytest.raises(UserError, match="key"):
        validate_key(key)


def test_an_entry_beyond_a_limit_is_invalid():
    entry("a", CLOCK + value_map.FUTURE_LIMIT, bytes(VALUE_LIMIT))
    with pytest.raises(UserError, match="100 years"):
        entry("a", CLOCK + value_map.FUTURE_LIMIT + 1)
    with pytest.raises(UserError, match="262145 bytes"):
        entry("a", 1, bytes(VALUE_LIMIT + 1))
    with pytest.raises(UserError, match="writer"):
        entry("a", 1, writer="w" * 129)


@pytest.mark.parametrize(
    ("count", "value"), [(KEYS_LIMIT, b"x"), (STORE_LIMIT // VALUE_LIMIT, bytes(VALUE_LIMIT))], ids=["keys", "bytes"]
)
def test_writes_stop_at_the_limit_and_merges_at_twice_as_much(count, value):
    values = empty_map()
    for number in range(count):
        write(values, f"k{number}", value)
    with pytest.raises(UserError, match="no room for new"):
        write(values, "new", b"x")
    write(values, "serfmp/release/web", b"x")
    write(values, "serfmp/release/web", None)
    for number in range(count, 2 * count):
        assert values.merge(entry(f"k{number}", 1, value))
    with pytest.raises(UserError, match="no room for new"):
        values.merge(entry("new", 1, b"x"))
    write(values, "k0", value)
    write(values, "k1", None)
    assert values.merge(entry("new", 1, b"x"))


def test_the_highest_tombstones_are_kept_and_a_new_one_is_among_them_despite_a_slow_clock():
    values = empty_map()
    values.merge(entry("old", 1))
    for number in range(TOMBSTONES_LIMIT + 1):
        values.merge(entry(f"k{number}", CLOCK + number, None))
    assert values.tombstone_count == TOMBSTONES_LIMIT
    assert "k0" not in values.entries
    assert not values.merge(entry("k0", CLOCK, None))
    write(values, "old", None, clock=CLOCK - 1000)
    assert not values.merge(entry("old", 1))
    assert "k1" not in values.entries


def test_parts_have_all_entries_within_their_limits():
    entries = [entry(f"k{number}", 1, bytes(VALUE_LIMIT // 4 if number < 9 else 0)) for number in range(2100)]
    parts = list(in_parts(entries))
    assert [len(part) for part in parts] == [4, 4, 1024, 1024, 44]
    assert [found[0] for part in parts for found in part] == [found.key for found in entries]
