"""Which runs a handler of values owes, and the state of a write meanwhile."""

from serfmp.config.handlers import parse_handlers
from serfmp.model.value_status import ValueState
from serfmp.values.handled import HandledWrites
from serfmp.values.pending_runs import LONGEST_PAUSE, PendingRuns, in_handling_order, worst_state
from serfmp.values.value_map import as_entry


class Node:
    """A map, and a handler for the keys below `app/`."""

    def __init__(self):
        (self.spec,) = parse_handlers(["value:app/=deploy --token secret"])
        self.entries = {}
        self.handled = HandledWrites({self.spec.identity}, self.entries)
        self.owed = PendingRuns(self.spec, self.entries, self.handled)

    def write(self, key, version, value=b"x"):
        self.entries[key] = as_entry((key, version, "writer", value))
        self.owed.queue(key)
        return self.entries[key]

    def run_all(self, *, is_current=True):
        """Return key and version of each run. All succeed."""
        runs = []
        while entry := self.owed.take_next(is_current=is_current):
            self.handled.add(self.spec.identity, entry)
            runs.append((entry.key, entry.version))
        return runs


def test_a_handler_owes_only_the_present_write_of_its_keys():
    node = Node()
    for key, version in ("app/a", 1), ("other", 2), ("app/a", 3):
        node.write(key, version)
    assert node.run_all() == [("app/a", 3)]
    node.owed.queue_all(node.entries.values())
    assert node.run_all() == []


def test_each_further_write_is_owed_even_with_the_same_version_or_value():
    node = Node()
    for version, value in (1, b"x"), (1, b"y"), (2, b"y"):
        node.write("app/a", version, value)
        assert node.run_all() == [("app/a", version)]


def test_only_the_delete_of_a_key_that_was_never_handled_waits_until_the_agent_is_sure():
    node = Node()
    node.write("app/known", 1)
    node.run_all()
    node.write("app/old", 2, None)
    node.write("app/known", 3, None)
    assert node.run_all(is_current=False) == [("app/known", 3)]
    node.write("app/new", 4)
    assert node.run_all() == [("app/new", 4), ("app/old", 2)]


def test_values_are_handled_by_version_and_before_deletes():
    node = Node()
    entries = [node.write("app/a", 3), node.write("app/b", 1, None), node.write("app/c", 2)]
    assert [entry.key for entry in in_handling_order(entries)] == ["app/c", "app/a", "app/b"]


def test_a_failed_key_waits_for_a_growing_pause_and_delays_no_other():
    node = Node()
    node.write("app/a", 1)
    node.write("app/b", 2)
    pauses = [node.owed.note_failure("app/a", "exit 1") for _ in range(12)]
    assert (pauses[:3], pauses[-1]) == ([1.0, 2.0, 4.0], LONGEST_PAUSE)
    node.owed.queue_all(node.entries.values())
    assert node.run_all() == [("app/b", 2)]
    node.owed.forget_failures("app/a")
    assert node.owed.note_failure("app/a", "exit 1") == 1.0


def test_the_state_of_a_write_follows_its_runs_and_hides_the_command():
    node = Node()
    entry = node.write("app/a", 1)
    pending = node.owed.find_state(entry, is_running=False)
    node.owed.note_failure("app/a", "exit 1")
    failed = node.owed.find_state(entry, is_running=True)
    node.run_all()
    applied = node.owed.find_state(entry, is_running=False)
    assert worst_state([]) == (ValueState.STORED, "it has no handler")
    assert worst_state([applied]) == (ValueState.APPLIED, "")
    assert worst_state([applied, pending]) == (ValueState.PENDING, "a handler is queued")
    assert worst_state([applied, pending, failed]) == (ValueState.FAILED, "a handler failed: exit 1")


def test_a_cancel_skips_the_unapplied_keys_of_the_handler_except_those_that_are_kept():
    node = Node()
    node.write("app/applied", 1)
    node.run_all()
    for key in ("app/running", "app/queued", "other/key"):
        node.write(key, 2)
    node.owed.cancel(kept={"app/queued"})
    assert (node.owed.list_cancelled(), node.owed.list_queued()) == (["app/running"], ["app/queued"])
    node.owed.cancel()
    assert (node.owed.list_cancelled(), node.run_all()) == (["app/running", "app/queued"], [])
    node.write("app/queued", 3)
    assert (node.owed.list_cancelled(), node.run_all()) == (["app/running"], [("app/queued", 3)])
