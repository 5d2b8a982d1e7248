"""A node's answers to requests, and the sizes and rates of queries, with simulated hosts."""

from contextlib import suppress
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.errors import RemoteError
from serfmp.rollout import procedures
from serfmp.rollout.messages import (
    DETAIL_LIMIT,
    LEVEL,
    NAME_LIMIT,
    PAYLOAD_LIMIT,
    UNTAGGED_LIMIT,
    ClaimRun,
    Detail,
    EndRun,
    ListRuns,
    Mark,
    MarkRun,
    NodeStatus,
    Reply,
    RunState,
    ShowRun,
    StartRun,
    claims,
    decode,
    decode_request,
    describe_end,
    encode,
    pack_plan,
    unpack_plan,
)
from serfmp.rollout.planning import RolloutOptions, make_plan
from serfmp.rollout.progress import RolloutProgress
from serfmp.rollout.records import RECORDS_LIMIT
from serfmp.rollout.steps import QUERY_RATE, ask
from serfmp.sim.network import Conditions, Network, Scheduler
from serfmp.sim.rollout_hosts import RolloutWorld, SimulatedCommand, SimulatedTagged, SimulatedTarget
from serfmp.wire.serf_messages import NodeFilter, QueryMessage, TagFilter, encode_filter, encode_serf

RESPONSE_LIMIT = 64 * 1024


def make_world(tagged, untagged=()):
    rng, scheduler = Random(1), Scheduler()
    world = RolloutWorld(rng, scheduler, Network(rng, Conditions(), scheduler), lambda *_: None, 0.0)
    world.nodes = {name: SimulatedTagged(world, name) for name in tagged}
    world.nodes |= {name: SimulatedTarget(world, name) for name in untagged}
    return world


def plan_for(world, number, name="deploy", payload=b"", origin="a", **options):
    return make_plan(f"{number:08x}", name, payload, RolloutOptions(**options), list(world.nodes.values()), origin, 0.0)


def send(world, request):
    """Return the reply of the node `a`, or None."""
    replies = []
    query = ask(request, [], lambda _node, reply: replies.append(reply))
    world.nodes["a"].receive(query, lambda payload: query.on_answer("a", payload, False))
    end = world.scheduler.now + 30
    while world.scheduler.step(end):
        pass
    assert len(replies) <= 1
    return replies[0] if replies else None


def claim(world, plan):
    return [send(world, part) for part in claims(plan.task.id, pack_plan(plan))][-1]


def test_refused_rollouts_do_not_push_the_history_out_of_the_records():
    world = make_world(["a"])
    for number in range(RECORDS_LIMIT + 5):
        plan = plan_for(world, number)
        for request in (*claims(plan.task.id, pack_plan(plan)), StartRun(plan.task.id), EndRun(plan.task.id)):
            send(world, request)
    for number in range(1000, 1100):
        send(world, EndRun(f"{number:08x}"))
    assert len(world.nodes["a"].files) == RECORDS_LIMIT
    kept = [int(entry.task.id, 16) for entry in send(world, ListRuns()).entries]
    assert kept == list(range(22, RECORDS_LIMIT + 5))


def test_open_rollouts_are_never_forgotten_and_their_list_fits_into_a_response():
    world = make_world(["a"], ["serf"])
    for number in range(RECORDS_LIMIT + 1):
        plan = plan_for(world, number, "n" * NAME_LIMIT, bytes(PAYLOAD_LIMIT), "o" * 128, nodes=["serf"])
        reply = claim(world, plan)
    assert reply.error.endswith("serfmp rollout -abort 00000000")
    listed = send(world, ListRuns())
    assert len(listed.entries) == RECORDS_LIMIT
    assert len(encode(listed)) < RESPONSE_LIMIT


@pytest.mark.slow
def test_the_marks_of_the_largest_rollout_fit_into_a_response():
    world = make_world(["a"], [f"serf{n}" for n in range(UNTAGGED_LIMIT)])
    claim(world, plan_for(world, 0))
    status = NodeStatus(RunState.RUNNING, 0, 255, 1.7e9, 1.5, describe_end("", "é".encode() * 999))
    for position in range(1, UNTAGGED_LIMIT + 1):
        send(world, MarkRun("00000000", Mark(position, 2**63 - 1, status)))
    reply = send(world, ShowRun("00000000", Detail.MARKS))
    assert len(reply.marks) == UNTAGGED_LIMIT
    assert len(encode(reply)) < RESPONSE_LIMIT


def test_a_plan_in_parts_may_arrive_in_any_order_and_only_participants_store_it():
    world = make_world(["a", *(Random(n).randbytes(8).hex() + "\udcff" for n in range(200))])
    plan = plan_for(world, 0)
    parts = claims(plan.task.id, pack_plan(plan))
    replies = [send(world, part) for part in reversed(parts)]
    assert len(parts) > 2
    assert replies == [*[None] * (len(parts) - 1), Reply(has_plan=True, status=NodeStatus(), level=LEVEL)]
    assert unpack_plan(send(world, ShowRun(plan.task.id, Detail.PLAN)).data) == plan
    assert claim(world, plan_for(world, 1, skip=["a"])) is None
    assert list(world.nodes["a"].files) == [plan.task.id]


def test_a_large_rollout_keeps_to_the_size_and_the_rate_of_queries():
    names = [f"{n:03}-{Random(n).randbytes(30).hex()}" for n in range(120)]
    world = make_world(names[:100], names[100:])
    command = SimulatedCommand(world, "o" * 128)
    plan = plan_for(world, 0, payload=b"00000000".ljust(PAYLOAD_LIMIT), origin=command.name, parallel="50%")
    sent, progress = [], RolloutProgress(plan)
    command.on_query = lambda query: sent.append((command.now(), query))
    command.drive(procedures.begin(progress, command), lambda: None)
    while command.is_up:
        assert world.scheduler.step(5000)
    assert progress.report().outcome == "ok"
    assert all(later[0] - first[0] >= 1 for first, later in zip(sent, sent[QUERY_RATE:], strict=False))
    for _, query in sent:
        filters = encode_filter(NodeFilter(query.nodes)), encode_filter(TagFilter("serfmp", "."))
        message = QueryMessage(
            2**40, 2**31, bytes(16), 7946, command.name, filters, 0, 0, 2**50, query.name, query.payload
        )
        assert len(encode_serf(message)) <= 1024


@pytest.mark.parametrize("rollout", ["../../x", "0123abcd\n", "0123ABCD", ""])
def test_an_id_that_is_no_plain_file_name_is_invalid(rollout):
    with pytest.raises(RemoteError):
        decode_request(encode(EndRun(rollout)))


def test_further_fields_of_a_later_version_are_ignored():
    data = encode(ShowRun("0123abcd"))
    assert decode_request(bytes([data[0] + 1]) + data[1:] + b"\x07") == ShowRun("0123abcd")


@given(st.data())
def test_a_damaged_message_is_read_or_raises_the_remote_error(data):
    plan = plan_for(make_world(["a"]), 0)
    value = data.draw(
        st.sampled_from([ClaimRun("0123abcd", 0, 1, b"x"), MarkRun("0123abcd", Mark(0, 1, NodeStatus()))])
    )
    for read, content in ((decode_request, encode(value)), (unpack_plan, pack_plan(plan)), (None, encode(plan))):
        at = data.draw(st.integers(0, len(content)))
        damaged = content[:at] + data.draw(st.binary(max_size=4)) + content[at + data.draw(st.integers(0, 3)) :]
        with suppress(RemoteError):
            read(damaged) if read else decode(damaged, type(plan))


@given(st.text(), st.binary())
def test_the_detail_of_any_end_fits_its_limit(reason, output):
    assert len(describe_end(reason * 9, output * 9).encode()) <= DETAIL_LIMIT


@pytest.mark.parametrize(("delay", "outcome"), [(3, "ok"), (9, "refused")])
def test_a_slow_disk_delays_a_claim_and_a_frozen_one_is_named(delay, outcome):
    world = make_world(["a"])
    world.nodes["a"].disk_delay = delay
    command, progress = SimulatedCommand(world, "a"), RolloutProgress(plan_for(world, 0))
    command.drive(procedures.begin(progress, command), lambda: None)
    while command.is_up:
        assert world.scheduler.step(5000)
    assert progress.report().outcome == outcome
    assert ("a cannot write its record: its disk does not respond" in progress.problems) == (outcome == "refused")
