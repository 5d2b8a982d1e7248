"""When a worker runs the handlers of `service-change`, and with which lists (docs/reference/handlers.md)."""

from contextlib import closing

import msgspec
import pytest

from serfmp.model.handler_runs import CancelHandler, ShowHandlers
from serfmp.model.members import MemberStatus
from serfmp.model.stale_view import COMPLETENESS_TABLE, Completeness
from serfmp.process import frames
from serfmp.services.worker.service_changes import _Failure, _find_before
from tests.discovery.catalogs import make_member
from tests.events.pool_rig import PoolRig, ScriptedExecutor, ScriptedRun


def list_nodes(instances):
    return None if instances is None else "".join(row[0] for row in instances if row[3] == "passing")


class ChangeRun(ScriptedRun):
    def __init__(self, invocation, on_end):
        super().__init__(invocation, on_end)
        self.name = (invocation.event.name, list_nodes(invocation.event.before), list_nodes(invocation.event.after))


class Cluster(PoolRig):
    """A worker, and members with names of one letter. Runs are listed as (service, passing before, and after)."""

    def __init__(self):
        self._members, self.host = {}, ScriptedExecutor()
        self.host.create_run = ChangeRun
        super().__init__(self.host)

    def watch(self, *patterns):
        self.configure({"on": list(patterns)})
        self.send_snapshot()

    def send_snapshot(self):
        row = msgspec.to_builtins(Completeness())
        self.channel.tables[COMPLETENESS_TABLE].update(frames.TableRows(COMPLETENESS_TABLE, True, True, {"": row}))
        self.channel.on_frame(frames.MemberRows(True, True, tuple(self._members.values())))
        self.advance(2)

    def offer(self, name, *services, status=MemberStatus.ALIVE, is_sent=True):
        self._members[name] = make_member(name, tags={f"svc.{one}": "80" for one in services}, status=status)
        if is_sent:
            self.channel.on_frame(frames.MemberRow(self._members[name]))

    def forget_quietly(self, name):
        del self._members[name]

    def end_run(self, code=0):
        self.run(lambda: self.host.runs[-1].exit(code))
        self.advance(2)


@pytest.fixture
def cluster():
    with closing(Cluster()) as cluster:
        cluster.offer("a", "web", is_sent=False)
        cluster.watch("service-change:web")
        assert cluster.host.started == [("web", None, "a")]
        cluster.end_run()
        cluster.host.runs.clear()
        yield cluster


def test_changes_settle_into_one_run_and_runs_are_a_second_apart(cluster):
    cluster.offer("b", "web")
    cluster.advance(0.15)
    cluster.offer("c", "web")
    cluster.advance(0.1)
    assert cluster.host.started == [("web", "a", "abc")]
    cluster.run(cluster.host.runs[0].exit)
    cluster.offer("c", "web", status=MemberStatus.FAILED)
    cluster.advance(0.9)
    assert len(cluster.host.runs) == 1
    cluster.advance(0.1)
    assert cluster.host.started[1:] == [("web", "abc", "ab")]


def test_other_services_and_a_change_that_is_undone_cause_no_run(cluster):
    cluster.offer("b", "db")
    cluster.offer("a")
    cluster.offer("a", "web")
    cluster.advance(10)
    assert cluster.host.started == []


@pytest.mark.parametrize(("code", "before"), [(0, "ab"), (1, "a")])
def test_changes_during_a_run_lead_to_one_further_run(cluster, code, before):
    for name in "bcd":
        cluster.offer(name, "web")
        cluster.advance(2)
    cluster.end_run(code)
    cluster.end_run()
    assert cluster.host.started == [("web", "a", "ab"), ("web", before, "abcd")]


def fail(cluster, times):
    """Add the member b, and fail the handler this often. The last pause has 2 s behind it."""
    cluster.offer("b", "web")
    cluster.advance(2)
    for attempt in range(times):
        cluster.advance(2**attempt)
        cluster.end_run(1)


def test_a_failed_run_is_retried_with_growing_pauses_until_it_succeeds(cluster):
    fail(cluster, 5)
    cluster.advance(13)
    assert len(cluster.host.runs) == 5
    cluster.advance(2)
    cluster.end_run()
    cluster.advance(1000)
    assert cluster.host.started == [("web", "a", "ab")] * 6


def test_monitors_learn_the_attempt_and_whether_it_will_be_retried(cluster):
    fail(cluster, 2)
    cluster.advance(2)
    cluster.end_run()
    assert cluster.read_ends("attempt", "will_retry")[-3:] == [(0, True), (1, True), (2, False)]


def test_a_change_ends_the_pause_and_undoes_what_the_failed_run_may_have_added(cluster):
    fail(cluster, 5)
    cluster.offer("b")
    cluster.advance(1)
    assert cluster.host.started[5:] == [("web", "ab", "a")]


def test_an_instance_that_a_failed_run_may_have_removed_is_added_again(cluster):
    cluster.offer("a")
    cluster.advance(2)
    cluster.end_run(1)
    cluster.offer("a", "web")
    cluster.end_run(1)
    assert cluster.host.started[-1] == ("web", "", "a")


def test_an_instance_that_moves_during_failures_is_in_before_with_each_port_that_may_be_in_use():
    first, second, third = (("a", "10.0.0.1", port, "passing", "web", "") for port in (1, 2, 3))
    assert _find_before(_Failure((first,), (), 1, 0.0), (second,)) == (first,)
    assert _find_before(_Failure((first,), (second,), 1, 0.0), (third,)) == (first, second)


def test_a_restarted_worker_repeats_a_failed_run(cluster):
    fail(cluster, 5)
    cluster.start()
    cluster.send_snapshot()
    assert cluster.host.started[5:] == [("web", "a", "ab")]


def test_a_reload_keeps_the_pause_of_an_unchanged_handler(cluster):
    fail(cluster, 5)
    cluster.watch("service-change:web")
    assert len(cluster.host.runs) == 5


@pytest.mark.parametrize("is_running", [False, True])
def test_a_cancelled_change_waits_for_the_next_change_and_is_part_of_it(cluster, is_running):
    fail(cluster, 3)
    cluster.advance(3 * is_running)
    assert cluster.send(ShowHandlers())[0].retrying == (not is_running)
    cluster.send(CancelHandler(cluster.send(ShowHandlers())[0].id, "operator"))
    if is_running:
        cluster.end_run(1)
    cluster.host.runs.clear()
    cluster.advance(1000)
    assert cluster.send(ShowHandlers())[0].retrying == 0
    cluster.offer("c", "web")
    cluster.advance(1)
    assert cluster.host.started == [("web", "a", "abc")]


def test_beyond_the_limit_a_vanished_service_is_not_retried(cluster, monkeypatch):
    monkeypatch.setattr("serfmp.services.worker.service_changes.RETRIED_LIMIT", 0)
    cluster.watch("service-change")
    cluster.offer("b", "db")
    cluster.advance(2)
    cluster.end_run(1)
    cluster.offer("b")
    cluster.end_run(1)
    cluster.end_run(1)
    cluster.advance(1000)
    assert cluster.host.started == [("db", None, "b"), ("db", None, "b"), ("db", None, "")]
    assert "too many" in cluster.child.lines["WARN"][-1]


def test_a_restarted_worker_continues_from_the_last_handled_list(cluster):
    cluster.start()
    cluster.send_snapshot()
    assert cluster.host.started == []
    cluster.offer("b", "web", is_sent=False)
    cluster.start()
    cluster.send_snapshot()
    assert cluster.host.started == [("web", "a", "ab")]


def test_a_member_that_a_new_snapshot_lacks_is_gone(cluster):
    cluster.forget_quietly("a")
    cluster.send_snapshot()
    assert cluster.host.started == [("web", "a", "")]


def test_a_named_service_gets_a_first_run_even_without_instances_and_a_dropped_one_is_forgotten(cluster):
    cluster.watch("service-change:db")
    cluster.end_run()
    cluster.watch("service-change")
    assert cluster.host.started == [("db", None, ""), ("web", None, "a")]


def test_the_wait_of_a_run_begins_with_a_change_during_the_previous_run(cluster):
    for name in "bc":
        cluster.offer(name, "web")
        cluster.advance(10)
    cluster.end_run()
    cluster.end_run()
    assert cluster.read_ends("waited")[-1][0] >= 10


def test_monitors_learn_of_a_cancelled_retry(cluster):
    fail(cluster, 3)
    cluster.send(CancelHandler(cluster.send(ShowHandlers())[0].id, "operator"))
    assert cluster.read_ends("error", "is_dropped", "will_retry")[-1] == ("cancelled", True, False)
