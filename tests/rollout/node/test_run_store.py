"""What a node remembers of its rollouts."""

import pytest

from serfmp.rollout.desired_release import DesiredRelease
from serfmp.rollout.messages import ENTRIES_LIMIT, EndRun, ListRuns, StartRun, claims, decode, encode, pack_plan
from serfmp.rollout.node.run_store import StoredRun
from tests.rollout.world import Operator, claim, make_world, plan_for, send


def test_refused_rollouts_do_not_push_the_history_out_of_the_records():
    world = make_world(["a"])
    for number in range(ENTRIES_LIMIT + 5):
        plan = plan_for(world, number)
        for request in (*claims(plan.task.id, pack_plan(plan)), StartRun(plan.task.id), EndRun(plan.task.id)):
            send(world, request)
    for number in range(1000, 1100):
        send(world, EndRun(f"{number:08x}"))
    assert len(world.nodes["a"].files) == ENTRIES_LIMIT
    desired = [int(entry.task.id, 16) for entry in send(world, ListRuns()).entries]
    assert desired == list(range(22, ENTRIES_LIMIT + 5))


@pytest.mark.parametrize("fields", [9, None])
def test_a_clone_holds_no_name_also_with_a_record_of_level_0(fields):
    operator = Operator("abc")
    operator.roll(nodes=["a|b"], canary=1, pause=True)
    for rollout, content in operator.nodes["a"].files.items():
        record = decode(content, StoredRun)
        desired = [getattr(record, name) for name in record.__struct_fields__[:fields]]
        operator.nodes["c"].files[rollout] = encode(StoredRun(*desired))
    operator.nodes["c"].restart()
    assert operator.roll(nodes=["c"]).outcome == "ok"


def test_a_change_that_the_disk_refuses_is_not_remembered():
    world = make_world("a")
    world.nodes["a"].disk_error = "no space left on device"
    reply = claim(world, plan_for(world, 0))
    assert (reply.has_plan, reply.error) == (False, "cannot write its rollout record: no space left on device")


def run_on_a(world, number, name, **options):
    plan = plan_for(world, number, name, b"v1", **options)
    replies = [send(world, one) for one in (*claims(plan.task.id, pack_plan(plan)), StartRun(plan.task.id))]
    send(world, EndRun(plan.task.id))
    return replies[0].error


def make_world_with_all_handlers():
    world = make_world("a")
    world.nodes["a"].check_handler = lambda _name: None
    return world


def test_a_busy_name_does_not_erase_the_history_of_another():
    world = make_world_with_all_handlers()
    for number in range(ENTRIES_LIMIT + 10):
        assert run_on_a(world, number, "api" if number < 3 else "web") == ""
    assert [entry.task.name for entry in send(world, ListRuns()).entries].count("api") == 3


@pytest.mark.parametrize("is_desired", [False, True])
def test_a_node_refuses_to_forget_that_it_has_a_desired_release(is_desired):
    world = make_world_with_all_handlers()
    for number in range(ENTRIES_LIMIT):
        assert run_on_a(world, number, f"app{number}", keep=True) == ""
        if is_desired:
            release = DesiredRelease(name=f"app{number}", payload=b"v1", id=f"{number:08x}", serial=1)
            world.nodes["a"].releases[release.name] = release
    assert ("-forget" in run_on_a(world, 99, "another")) == is_desired
