"""Which invocation starts next: order, concurrency, slots, and what is dropped."""

from __future__ import annotations

import itertools
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.events.handlers import lanes as lanes_module
from serfmp.events.handlers.invocation import Invocation
from serfmp.events.handlers.lanes import Lanes
from serfmp.model.run_policy import Order, Overflow, QueuePolicy
from tests.events.samples import PLAIN, invocation


def create(number: int, group: str = "a", lane: str = "", queue: QueuePolicy = PLAIN, size: int = 0) -> Invocation:
    return invocation(number, group=group, lane=lane, queue=queue, stdin=b"x" * size)


def take_all(lanes: Lanes) -> list[Invocation]:
    taken = []
    while (found := lanes.next()) is not None:
        taken.append(found)
    return taken


def limit_slots(patch: pytest.MonkeyPatch, slots: int, *, reserved: int) -> None:
    patch.setattr(lanes_module, "SLOTS", slots)
    patch.setattr(lanes_module, "RESERVED_SLOTS", reserved)


def numbers(invocations: list[Invocation]) -> list[int]:
    return [one.number for one in invocations]


def test_invocations_of_a_lane_run_one_at_a_time_and_in_order() -> None:
    lanes = Lanes()
    for number in (1, 2, 3):
        assert not lanes.push(create(number))
    for number in (1, 2, 3):
        (running,) = take_all(lanes)
        assert running.number == number
        lanes.finish(running)
    assert (lanes.queued, lanes.in_flight) == (0, 0)


def test_a_hung_handler_does_not_delay_others() -> None:
    lanes = Lanes()
    lanes.push(create(1))
    assert numbers(take_all(lanes)) == [1]
    lanes.push(create(2))
    lanes.push(create(3, "b"))
    assert numbers(take_all(lanes)) == [3]


def test_handlers_take_turns_for_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    limit_slots(monkeypatch, 1, reserved=0)
    lanes = Lanes()
    for number in range(6):
        lanes.push(create(number, "aaabbc"[number]))
    order = []
    while found := take_all(lanes):
        (running,) = found
        order.append(running.number)
        lanes.finish(running)
    assert order == [0, 3, 5, 1, 4, 2]


def test_reserved_slots_are_for_handlers_of_which_nothing_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    limit_slots(monkeypatch, 5, reserved=2)
    lanes = Lanes()
    many = QueuePolicy(Order.NONE, concurrency=9)
    for number in range(9):
        lanes.push(create(number, lane=f"a {number}", queue=many))
    assert numbers(take_all(lanes)) == [0, 1, 2]
    for number, group in ((10, "b"), (11, "b"), (12, "c"), (13, "d")):
        lanes.push(create(number, group, lane=f"{group} {number}", queue=many))
    assert numbers(take_all(lanes)) == [10, 12]


def test_a_requeued_invocation_is_the_next_of_its_lane() -> None:
    lanes = Lanes()
    for number in (1, 2):
        lanes.push(create(number))
    (first,) = take_all(lanes)
    lanes.requeue(first)
    assert take_all(lanes) == [first]


def test_a_failed_invocation_keeps_its_place_but_no_slot_until_its_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    limit_slots(monkeypatch, 1, reserved=0)
    lanes = Lanes()
    for number, group in ((1, "a"), (2, "a"), (3, "b")):
        lanes.push(create(number, group))
    (failed,) = take_all(lanes)
    lanes.hold_for_retry(failed)
    (other,) = take_all(lanes)
    assert other.number == 3
    lanes.finish(other)
    assert not take_all(lanes)
    lanes.requeue(failed)
    assert take_all(lanes) == [failed]
    lanes.finish(failed)
    assert numbers(take_all(lanes)) == [2]


def test_an_adopted_invocation_blocks_its_lane_until_it_is_requeued() -> None:
    lanes = Lanes()
    adopted = create(1)
    lanes.adopt(adopted)
    lanes.push(create(2))
    assert not take_all(lanes)
    lanes.requeue(adopted)
    assert take_all(lanes) == [adopted]


def test_the_queue_limit_of_a_handler_drops_its_oldest_or_its_newest() -> None:
    lanes = Lanes()
    oldest, newest = QueuePolicy(limit=2), QueuePolicy(limit=1, overflow=Overflow.DROP_NEWEST)
    dropped = [numbers(lanes.push(create(number, queue=oldest))) for number in (1, 2, 3, 4)]
    assert dropped == [[], [], [1], [2]]
    assert [numbers(lanes.push(create(number, "b", queue=newest))) for number in (5, 6)] == [[], [6]]
    assert numbers(take_all(lanes)) == [3, 5]


def test_the_size_limit_drops_the_oldest_of_the_largest_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lanes_module, "QUEUED_BYTES_LIMIT", 10_000)
    lanes = Lanes()
    dropped = [
        numbers(lanes.push(create(number, group, size=size)))
        for number, group, size in ((1, "b", 100), (2, "a", 5000), (3, "a", 5000), (4, "b", 20_000))
    ]
    assert dropped == [[], [], [2], [1, 4]]
    assert numbers(take_all(lanes)) == [3]


def test_a_group_with_many_small_lanes_does_not_displace_a_smaller_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lanes_module, "QUEUED_BYTES_LIMIT", 1000)
    lanes = Lanes()
    lanes.push(create(0, "small", size=200))
    dropped = [one for number in range(1, 13) for one in lanes.push(create(number, "many", str(number), size=100))]
    assert numbers(dropped) == [1, 2, 3, 4]


def test_a_changed_policy_takes_effect_with_the_next_event() -> None:
    lanes = Lanes()
    for number in range(4):
        lanes.push(create(number, lane=str(number), queue=QueuePolicy(Order.NODE, concurrency=1)))
    assert numbers(take_all(lanes)) == [0]
    lanes.push(create(4, lane="4", queue=QueuePolicy(Order.NODE, concurrency=4)))
    assert numbers(take_all(lanes)) == [1, 2, 3]


def test_handlers_that_share_a_lane_run_in_turn_and_have_limits_of_their_own() -> None:
    lanes = Lanes()
    small, large = QueuePolicy(Order.AGENT, limit=1), QueuePolicy(Order.AGENT, limit=9)
    pushes = ((1, "a", large), (2, "a", large), (3, "b", small), (4, "a", large), (5, "b", small))
    assert [numbers(lanes.push(create(n, group, "agent", queue))) for n, group, queue in pushes] == [[]] * 4 + [[3]]
    assert (lanes.counts("a"), lanes.counts("b")) == ((3, 0), (1, 0))
    order = []
    while found := take_all(lanes):
        order += numbers(found)
        lanes.finish(*found)
    assert order == [1, 2, 4, 5]


class Run:
    """Lanes, and what is known about them from outside."""

    def __init__(self, queue: QueuePolicy) -> None:
        self.lanes = Lanes()
        self.queue = queue
        self.queued: dict[int, Invocation] = {}
        self.running: list[Invocation] = []
        self.waiting: list[Invocation] = []
        """Failed invocations that wait for a retry."""

    def push(self, number: int, choice: int) -> None:
        group = f"g{choice % 3}"
        lanes = {Order.HANDLER: group, Order.AGENT: "agent", Order.NONE: f"{group} {number}"}
        lane = lanes.get(self.queue.order, f"{group} {choice % 5}")
        self.queued[number] = create(number, group, lane, self.queue)
        if self.queue.order is Order.NODE:
            self.queued[number].member_lanes = tuple(dict.fromkeys([lane, f"{group} {choice % 4}"]))
        for dropped in self.lanes.push(self.queued[number]):
            del self.queued[dropped.number]

    def next(self) -> bool:
        found = self.lanes.next()
        if found is None:
            return False
        earlier = [one for one in self.queued.values() if one.lane == found.lane and one.number < found.number]
        assert not earlier or found.attempt, "invocations of a lane start in order"
        unfinished = [*self.queued.values(), *self.running, *self.waiting]
        sharing = [one.number for one in unfinished if set(one.member_lanes) & set(found.member_lanes)]
        assert min(sharing, default=found.number) == found.number, "no older invocation has one of its members"
        del self.queued[found.number]
        self.running.append(found)
        return True

    def finish(self, choice: int) -> None:
        if self.running:
            self.lanes.finish(self.running.pop(choice % len(self.running)))

    def drop(self, choice: int) -> None:
        if self.queued:
            assert self.lanes.drop(self.queued.pop(list(self.queued)[choice % len(self.queued)]))
        assert not any(map(self.lanes.drop, self.running))

    def hold_for_retry(self, choice: int) -> None:
        if self.running:
            self.waiting.append(self.running.pop(choice % len(self.running)))
            self.lanes.hold_for_retry(self.waiting[-1])

    def requeue(self, choice: int) -> None:
        if self.waiting:
            failed = self.waiting.pop(choice % len(self.waiting))
            failed.attempt += 1
            self.queued[failed.number] = failed
            self.lanes.requeue(failed)

    def check(self) -> None:
        in_flight = [*self.running, *self.waiting]
        assert (self.lanes.queued, self.lanes.in_flight) == (len(self.queued), len(in_flight))
        assert len(self.running) <= 5
        for group in ("g0", "g1", "g2"):
            assert sum(one.group == group for one in in_flight) <= self.queue.concurrency
        if self.queue.order is not Order.HANDLER:
            assert len({one.lane for one in in_flight}) == len(in_flight)


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["push", "push", "push", "next", "next", "finish", "hold_for_retry", "requeue", "drop"]),
        st.integers(0, 30),
    ),
    max_size=150,
)


@given(steps=STEPS, order=st.sampled_from(Order), concurrency=st.integers(1, 3), limit=st.integers(1, 6))
def test_any_sequence_keeps_order_and_limits_and_forgets_nothing(
    steps: list[tuple[str, int]], order: Order, concurrency: int, limit: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        limit_slots(patch, 5, reserved=2)
        run_steps(Run(QueuePolicy(order, concurrency, limit)), steps)


def run_steps(run: Run, steps: list[tuple[str, int]]) -> None:
    for number, (step, choice) in enumerate(steps):
        match step:
            case "push":
                run.push(number, choice)
            case "next":
                run.next()
            case _:
                getattr(run, step)(choice)
        run.check()
    while run.waiting:
        run.requeue(0)
    while run.next() or run.running:
        run.finish(0)
    assert not run.queued
    assert not run.lanes._lanes
    assert not run.lanes._groups
    assert not any(vars(run.lanes._members).values())
    assert not run.lanes._startable
    assert run.lanes._queued_bytes == 0


def count_calls(work) -> int:
    """Return the number of calls that `work` makes, including each step of a generator."""
    calls = itertools.count()
    sys.setprofile(lambda *_: next(calls))
    try:
        work()
    finally:
        sys.setprofile(None)
    return next(calls)


@pytest.mark.parametrize("operation", ["cancel", "overflow", "make-room", "run"])
def test_the_work_for_a_lane_that_handlers_share_grows_in_proportion_to_its_length(operation) -> None:
    def measure(length):
        lanes, policy = Lanes(), QueuePolicy(order=Order.AGENT, limit=length)
        # The runs of `a` are in front, where a search for those of `b` has to pass them.
        queued = [create(number, "ab"[number // length], "agent", policy, number) for number in range(2 * length)]
        later = [create(2 * length + number, "b", "agent", policy) for number in range(length)]
        for one in queued:
            lanes.push(one)
        step, items = {
            "cancel": (lanes.drop, queued[length:]),
            "overflow": (lanes.push, later),
            "make-room": (lambda _: lanes.drop_from_largest(), later),
            "run": (lambda _: lanes.finish(lanes.next()), later),
        }[operation]
        return count_calls(lambda: list(map(step, items)))

    assert measure(400) < 2.2 * measure(200)
