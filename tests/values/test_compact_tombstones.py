"""Two sets of compact tombstones converge, however little one message carries."""

import pytest

from serfmp.values import compact_tombstones
from serfmp.values.compact_tombstones import BUCKETS, CompactTombstones


@pytest.mark.parametrize("room", [32, 1024, 2**20])
@pytest.mark.parametrize("known", [0, 100, 500, 900])
def test_a_copy_from_before_the_older_half_was_forgotten_converges(monkeypatch, known, room):
    monkeypatch.setattr(compact_tombstones, "DELETED_LIMIT", 1000)
    current, copy = CompactTombstones(), CompactTombstones()
    for number in range(1200):
        current.add(f"key{number}", number + 1)
        if number < known:
            copy.add(f"key{number}", number + 1)
    for _ in range(BUCKETS):
        copy.merge(current.select(copy.sums, room))
        current.merge(copy.select(current.sums, room))
    assert copy.buckets == current.buckets
    assert (copy.version("key0"), copy.version("key1199")) == (0, 1200)
