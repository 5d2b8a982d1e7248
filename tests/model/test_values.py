"""The order of writes, and the reads that a doubt forbids."""

import pytest

from serfmp.model.stale_view import StoreStaleness
from serfmp.model.values import ValueEntry


def test_the_version_decides_between_two_writes_and_then_the_hash():
    ranks = [ValueEntry("key", version, "a", b"", digest).rank for version, digest in [(1, b"z"), (2, b"a"), (2, b"b")]]
    assert ranks[0] < ranks[1] < ranks[2]


@pytest.mark.parametrize(
    ("doubt", "forbidden"),
    [
        (StoreStaleness(), []),
        (StoreStaleness("old"), ["absent key", "empty list"]),
        (StoreStaleness("new", is_partial=True), ["absent key", "empty list", "list"]),
    ],
)
def test_an_agent_in_doubt_denies_no_key(doubt, forbidden):
    reads = {"key": (False, False), "absent key": (True, False), "empty list": (True, True), "list": (False, True)}
    found = [name for name, (is_empty, is_list) in reads.items() if doubt.forbids(is_empty=is_empty, is_list=is_list)]
    assert found == forbidden
