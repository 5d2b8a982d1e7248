"""Old copies of the key-value store neither revive a key, nor destroy a write, nor answer with an outdated value."""

import pytest

from serfmp.values import compact_tombstones, value_map
from tests.harness.tiers import release_except_every
from tests.simulator.returning_copies import NAMED, DiskHistory, return_together

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", release_except_every(4, range(80)))
def test_each_key_ends_with_its_highest_write_after_disks_were_lost_restored_and_cloned(seed, monkeypatch):
    monkeypatch.setattr(value_map, "TOMBSTONES_LIMIT", NAMED)
    assert DiskHistory(seed).play() == set()


def test_these_histories_notice_if_old_deletes_are_forgotten(monkeypatch):
    monkeypatch.setattr(value_map, "TOMBSTONES_LIMIT", NAMED)
    monkeypatch.setattr(compact_tombstones, "DELETED_LIMIT", 2)
    assert any("returned" in fault for seed in range(40) for fault in DiskHistory(seed).play())


@pytest.mark.parametrize("seed", release_except_every(4, range(80)))
def test_hosts_that_return_together_read_the_newest_value(seed):
    assert return_together(seed) == set()
