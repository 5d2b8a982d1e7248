"""What a worker does before and after a restart of its agent, and when a reload edits a busy handler."""

from contextlib import closing

import pytest

from serfmp.model.handler_runs import ShowHandlers
from tests.events.pool_rig import PoolRig, ScriptedExecutor, create_event, create_reload


@pytest.fixture
def host():
    return ScriptedExecutor()


@pytest.fixture
def rig(host, tmp_path):
    with closing(PoolRig(host, str(tmp_path))) as rig:
        yield rig


def reload(rig, *handlers):
    rig.deliver(create_reload(rig.channel.after + 1, list(handlers)))


def finish_one_by_one(rig, host, first=0):
    """End the runs in order, and check that no two overlap."""
    while first < len(host.runs):
        assert len(host.runs) == first + 1
        host.runs[first].exit()
        rig.advance()
        first += 1


# --- the wait before a restart ----------------------------------------------------------------------------------------


def test_a_restart_waits_for_a_young_run_and_no_handler_begins_another(rig, host):
    rig.configure({"name": "busy", "on": ["user:a"]}, {"name": "idle", "on": ["user:b"]})
    rig.fire("user:a", "user:a")
    answers = rig.wind_down()
    rig.fire("user:b")
    rig.advance(10)
    assert (answers, host.runs[0].stops) == ([], [])
    host.runs[0].exit()
    rig.advance(1)
    assert (answers, host.started) == ([""], ["a"])
    assert rig.child.lines["INFO"][0].startswith("Waiting up to 15 s before the restart for 'busy'")


def test_queries_that_cannot_start_before_the_restart_fail_immediately(rig, host):
    rig.configure({})
    rig.fire("query:running", "query:queued")
    rig.wind_down()
    rig.fire("query:late")
    assert [one.reason for one in rig.sent] == [b"the agent is stopping"] * 2
    assert host.started == ["running"]


def test_a_restart_does_not_wait_for_a_run_that_is_a_minute_old(rig):
    rig.configure({})
    rig.fire("user:hung")
    rig.advance(60)
    assert rig.wind_down() == [""]


# --- the next agent ---------------------------------------------------------------------------------------------------


def test_resumed_runs_wait_for_the_join_even_if_the_worker_crashes(rig, host):
    rig.configure({})
    rig.wind_down()
    rig.fire("user:saved")
    rig.stop_agent()
    connect = rig.connect

    def connect_slowly(*arguments, **options):
        channel = connect(*arguments, **options)
        channel.delay = 5.0
        return channel

    rig.connect = connect_slowly
    rig.start_agent([{"name": "h", "run": "./h"}])
    rig.advance(4)
    rig.start()
    rig.advance(4)
    assert host.started == []
    rig.advance(1)
    assert host.started == ["saved"]


def test_a_stopped_run_is_not_retried_and_keeps_its_handler_failing(rig, host):
    rig.configure({"retries": 3})
    rig.fire("user:reboot")
    rig.loop.call_later(1, host.runs[0].exit)  # its trap reports success
    rig.stop_agent()
    rig.start_agent([{"name": "h", "run": "./h", "retries": 3}])
    rig.advance(60)
    (row,) = rig.send(ShowHandlers())
    assert (host.started, row.state, row.reason) == (["reboot"], "failing", "user:reboot: stopped at agent shutdown")


# --- a reload ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("crashes", [False, True])
def test_an_edited_handler_continues_the_queue_of_its_earlier_versions(rig, host, crashes):
    reload(rig, "user=./first")
    rig.fire("user:1", "user:2")
    reload(rig, "user=./second")
    rig.fire("user:3")
    reload(rig, {"name": "named", "on": ["user"], "run": "./third"})
    if crashes:
        rig.start()
    rig.fire("user:4")
    finish_one_by_one(rig, host, first=int(crashes))
    assert host.started == [*"1234"]


def test_an_edited_handler_keeps_the_order_of_each_member(rig, host):
    reload(rig, {"run": "./first", "order": "node", "concurrency": 4})
    rig.deliver(create_event(rig.channel.after + 1, "member-join", "ab"))
    reload(rig, {"run": "./second", "order": "node", "concurrency": 4})
    rig.deliver(create_event(rig.channel.after + 1, "member-failed", "b"))
    finish_one_by_one(rig, host)
    assert len(host.runs) == 2


def test_a_handler_that_returns_beside_its_successor_gets_a_queue_of_its_own(rig, host):
    reload(rig, "user=./first")
    reload(rig, "user=./second")
    reload(rig, "user=./second", "user=./first")
    rig.fire("user:1")
    assert host.started == ["1", "1"]


def test_an_added_handler_does_not_wait_for_another_with_the_same_filter(rig, host):
    reload(rig, "user=./slow")
    rig.fire("user:1")
    reload(rig, "user=./slow", "user=./added")
    rig.fire("user:2")
    assert host.started == ["1", "2"]


def test_a_restart_gives_the_runs_of_all_versions_to_the_latest(rig, host):
    reload(rig, "user=./first")
    rig.wind_down()
    rig.fire("user:1")
    reload(rig, "user=./second")
    rig.fire("user:2")
    rig.stop_agent()
    rig.start_agent(["user=./third"])
    rig.advance()
    finish_one_by_one(rig, host)
    assert host.started == ["1", "2"]
