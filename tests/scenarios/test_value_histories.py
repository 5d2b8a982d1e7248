"""Histories of the key-value store hold their invariants, and notice each rule that is removed."""

import importlib
import inspect
from pathlib import Path

import pytest

from serfmp.values.messages import ValuesEntries, encode_values
from serfmp.wire.messages import User
from tests.harness.tiers import release_except_every
from tests.simulator.__main__ import main
from tests.simulator.invariants import BrokenError
from tests.simulator.value_histories import EPOCH, ValueHistory

# Module, class, the text of the rule, its replacement, and the invariant that must notice it.
RULES = {
    "a version is above the known one": ("value_map", "ValueMap", "last + step", "1", "Order"),
    "the highest version wins": ("value_map", "ValueMap", "entry.rank > known.rank", "entry != known", "Order"),
    "the hash breaks a tie": (
        "value_map",
        "ValueMap",
        "entry.rank > known.rank",
        "entry.version > known.version",
        "Agreement|Durability",
    ),
    "a delete is not above all others": (
        "value_map",
        "ValueMap",
        "read_entry((key, version,",
        "read_entry((key, max([version, *(rank[0] + 1 for rank in self._tombstones)]),",
        "Clock",
    ),
    "a write has its user": ("value_map", "ValueMap", "value, by), clock)", "value), clock)", "Author"),
    "a new peer is no evidence": (
        "initial_sync",
        "InitialSync",
        "if sync_state is SyncState.SYNCED",
        "if True",
        "Evidence",
    ),
    "an agent that has not joined has a stale view": (
        "initial_sync",
        "InitialSync",
        "self._stale_view.completeness,",
        "type(self._stale_view.completeness)(),",
        "Evidence",
    ),
    "failed members count": ("confirmations", "Confirmations", "(self._peers.failed,", "((),", "Majority"),
    "a report is of one version": (
        "confirmations",
        "Confirmations",
        "if digest != entry.digest",
        "if False",
        "Applied",
    ),
    "writes wait": ("writes", "ValueWrites", "> QUEUED_LIMIT", "> 10", "Patience"),
    "tombstones are kept": (
        "value_map",
        "ValueMap",
        "while len(self._tombstones) > TOMBSTONES_LIMIT:",
        "while self._tombstones: self._remove(self._tombstones[0][2])\n        if False:",
        "Order|Durability",
    ),
    "the answer follows the sync": (
        "writes",
        "ValueWrites",
        "self.file.store(self._end_write)",
        "self._end_write('')",
        "Durability|Confirmation",
    ),
    "a repeated request writes nothing": ("writes", "ValueWrites", "if id in self._answered", "if False", "Once"),
    "the journal has the map": ("key_value_store", "KeyValueStore", "saved.value.values()", "()", "Order|Durability"),
    "only stored writes are confirmed": (
        "confirmations",
        "Confirmations",
        "self._writes.stored.get",
        "self._values.entries.get",
        "Confirmation",
    ),
    "idle nodes send digests": (
        "exchange",
        "ValueExchange",
        "self.send_digest(self._peers.choose(1))",
        "return",
        "Agreement",
    ),
    "different sums are compared": (
        "exchange",
        "ValueExchange",
        "if total == self._values.total",
        "if True",
        "Agreement",
    ),
    "only tagged members get messages": (
        "peers",
        "ValuePeers",
        "has_orchestration(decode_cached(row.meta))",
        "True",
        "Silence",
    ),
}


@pytest.mark.long
def test_histories_hold_their_invariants():
    for seed in range(25):
        ValueHistory(seed).play()


def test_a_history_accepts_that_an_agent_without_state_counts_only_the_members_that_it_has_seen_alive():
    history = ValueHistory(699)
    history.play()
    assert history.is_whole()


def test_a_history_accepts_two_writes_of_one_commit_that_a_peer_replaces_meanwhile():
    history = ValueHistory(0)
    slow, other = history.tagged[:2]
    slow.clock_offset, other.clock_offset = EPOCH - 86400, EPOCH
    history.run(10)
    history._write(other, "a")
    history.run(10)
    known = slow.core.table("values")["a"].version
    for _ in range(2):
        history._write(slow, "a")
    history.run(0.001)
    history.forge(slow, User(encode_values(ValuesEntries(other.name, (("a", known + 100, other.name, b""),)))))
    assert slow.requests not in slow.answers, "the commit is still in progress"
    history.run(1)
    assert slow.answers[slow.requests].value in range(known + 2, known + 5)  # a write is 2 above a delete


@pytest.mark.soak
@pytest.mark.integration
def test_a_thousand_histories_hold_their_invariants():
    assert main(["-values", "1000", "-quiet"]) == 0


@pytest.mark.long
@pytest.mark.parametrize("rule", release_except_every(3, RULES))
def test_a_history_notices_a_rule_that_is_removed(rule, monkeypatch):
    name, class_name, text, replacement, invariant = RULES[rule]
    package = "serfmp.values" if name == "value_map" else "serfmp.values.detector"
    module = importlib.import_module(f"{package}.{name}")
    source = Path(module.__file__).read_text()
    assert source.count(text) == 1
    changed = {"__name__": module.__name__}
    exec(source.replace(text, replacement), changed)
    for method, function in inspect.getmembers(changed[class_name], inspect.isfunction):
        monkeypatch.setattr(getattr(module, class_name), method, function)
    with pytest.raises(BrokenError, match=f"^({invariant}):"):  # noqa: PT012
        for seed in range(60):
            ValueHistory(seed).play()
