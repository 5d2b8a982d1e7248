"""The stream between detector and consumers. Restarts neither lose nor repeat anything."""

from __future__ import annotations

import random
import tempfile
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast
from unittest import mock

import pytest
import zmq
from msgspec import structs

from serfmp.detector import plain
from serfmp.detector.hub import EVENT_WINDOW, ROWS_PER_SLICE, UPDATES_BURST
from serfmp.model.events import Event, HandlersChanged, UserEventReceived
from serfmp.model.members import Member, MemberStatus
from serfmp.model.requests import EventRequest, JoinRequest
from serfmp.model.stale_view import StoreStaleness
from serfmp.model.values import ValueEntry
from serfmp.process import frame_codec, frames
from serfmp.process.detector_channel import EVENT_INTERVAL, DetectorChannel
from serfmp.process.loop import RECEIVE_TIME, Loop
from serfmp.process.table_copy import TableCopy
from serfmp.system.bus import Endpoints
from tests.harness import eventually
from tests.harness.core import CoreState, start_hub

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from serfmp.detector.hub import Hub
    from serfmp.process.child import Child


@dataclass
class Side:
    """What hub and link need of the process around them."""

    name: str
    generation: int
    loop: Loop
    context: zmq.Context[zmq.Socket[bytes]]
    endpoints: Endpoints
    generations: dict[str, int] = field(default_factory=dict)
    restart_callbacks: list[Callable[[int], None]] = field(default_factory=list)

    def on_restart(self, _process: str, callback: Callable[[int], None]) -> None:
        self.restart_callbacks.append(callback)

    def announce(self, generation: int) -> None:
        for callback in self.restart_callbacks:
            callback(generation)


def member(number: int, status: MemberStatus = MemberStatus.ALIVE) -> Member:
    return Member(f"n{number}", b"\x7f\0\0\1", number, {"role": "web"}, status, (1, 5, 2, 2, 5, 5))


class Pair:
    """A detector's hub and one consumer, the rpc process."""

    def __init__(self, directory: str) -> None:
        self.loop = Loop()
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.endpoints = Endpoints(directory)
        self.core = CoreState()
        self.delivered: list[Event | HandlersChanged] = []
        self.frames: list[Any] = []
        self.generation = 0
        self.hub: Hub
        self.start_detector()
        self.consumer = Side("rpc", 1, self.loop, self.context, self.endpoints, {"detector": 1})
        self.link = self.new_link(-1)

    def start_detector(self) -> None:
        """Start a new generation after the death of the old one."""
        if self.generation:
            self.hub._socket.close()
        self.generation += 1
        side = Side("detector", self.generation, self.loop, self.context, self.endpoints)
        self.hub = start_hub(side, self.core)

    def restart_detector(self) -> None:
        self.start_detector()
        self.consumer.announce(self.generation)

    def new_link(self, after: int, *, members: bool = True) -> DetectorChannel:
        channel = DetectorChannel(
            cast("Child", self.consumer),
            members=members,
            on_event=self.delivered.append,
            on_frame=self.frames.append,
            after=after,
        )
        channel.connect()
        return channel

    def publish(self, count: int, name: str = "e") -> None:
        events = self.core.events
        start = len(events) + 1
        events += [UserEventReceived(start + number, 5, name, b"p", False) for number in range(count)]
        self.hub.publish_events()

    def until(self, condition: Callable[[], object]) -> None:
        for _ in range(4000):
            if condition():
                return
            if self.hub.send_snapshots():
                self.loop.call_soon(lambda: None)
            self.loop.call_later(0.001, lambda: None)
            self.loop.run_once()
        pytest.fail("not reached in 4000 turns")


@pytest.fixture
def pair() -> Iterator[Pair]:
    with tempfile.TemporaryDirectory(prefix="s") as directory:
        made = Pair(directory)
        yield made
        made.context.destroy(linger=0)


def test_unread_messages_of_a_replaced_consumer_are_dropped(pair: Pair) -> None:
    pair.until(lambda: pair.frames)
    old, senders, receive = pair.link._socket, set(), pair.hub._socket._on_message
    pair.hub._socket._on_message = lambda identity: (senders.add(identity), receive(identity))
    subscription = frame_codec.encode(frames.Subscribe(False, -1, [], False, 0.0, False, ()))

    def replace_consumer() -> set[bytes]:
        """Exit and connect again while messages wait. ZeroMQ's thread decides which the detector sees first."""
        nonlocal old
        for _ in range(1000):
            old.send(frame_codec.add_envelope(subscription, pair.consumer.generation, 1))
        old.socket.linger = 1000
        old.close()
        pair.consumer.generation += 1
        link = pair.new_link(-1)
        pair.until(lambda: link.live)
        old = link._socket
        return senders - {b"rpc"}

    eventually(replace_consumer, 60, "a message arrives from a renamed connection")
    assert list(pair.hub._consumers) == ["rpc"]


def test_a_consumer_gets_the_member_table_in_slices_and_then_its_changes(pair: Pair) -> None:
    members = [member(number) for number in range(3 * ROWS_PER_SLICE - 1)]
    pair.core.rows = {row.name: row for row in members}
    pair.until(lambda: pair.frames)
    pair.hub.publish_member(member(7, MemberStatus.FAILED))
    pair.hub.publish_removal("n8")
    pair.until(lambda: len(pair.frames) >= 5)
    rows = [frame for frame in pair.frames if isinstance(frame, frames.MemberRows)]
    assert [(frame.first, frame.last) for frame in rows] == [(True, False), (False, False), (False, True)]
    assert [plain.from_plain(row) for frame in rows for row in frame.rows] == members
    row, removal = pair.frames[3:]
    assert plain.from_plain(row.row) == member(7, MemberStatus.FAILED)
    assert removal == frames.MemberRemoved("n8")


def test_a_new_consumer_gets_the_state_of_the_detector_though_nothing_changes(pair: Pair) -> None:
    state = frames.DetectorState("alive", {"members": "1"})
    pair.hub.publish_state(state)  # before the hub has received the subscription
    pair.until(lambda: state in pair.frames)


def test_updates_of_a_storm_replace_each_other_and_a_failure_does_not_wait(pair: Pair) -> None:
    def rows() -> list[Member]:
        return [plain.from_plain(frame.row) for frame in pair.frames if isinstance(frame, frames.MemberRow)]

    def publish(row: Member, *, is_update: bool) -> None:
        pair.hub.publish_member(row, is_update=is_update)
        pair.hub.flush()

    pair.until(lambda: pair.frames)
    # The clock stands still, so that only the test ends a wait.
    now = pair.loop.clock()
    pair.loop.clock = lambda: now
    updates = [structs.replace(member(1), tags={"n": str(number)}) for number in range(3 * UPDATES_BURST)]
    for row in updates[:-1]:
        publish(row, is_update=True)
    failed = member(2, MemberStatus.FAILED)
    publish(failed, is_update=False)
    publish(updates[-1], is_update=True)
    pair.loop.clock = time.monotonic
    pair.until(lambda: updates[-1] in rows())
    *burst, replaced, failure, last = rows()
    assert burst in (updates[:UPDATES_BURST], updates[: UPDATES_BURST - 1])  # by rounding
    assert (replaced, failure, last) == (updates[-2], failed, updates[-1])


def test_the_snapshot_of_a_table_does_not_vouch_for_rows_that_are_still_on_their_way(pair: Pair) -> None:
    deleted = {key: ValueEntry(key, 1, "n", None) for key in map(str, range(3 * ROWS_PER_SLICE))}
    pair.core.tables = {"values": deleted, "doubt": {"": StoreStaleness("not synced")}}
    values, seen = TableCopy("values", ValueEntry), []
    doubt = TableCopy("doubt", StoreStaleness, lambda _key, row: seen.append((row, "late" in values.rows)))
    worker = Side("worker", 1, pair.loop, pair.context, pair.endpoints, {"detector": 1})
    DetectorChannel(
        cast("Child", worker), members=False, on_event=pair.delivered.append, tables=[values, doubt]
    ).connect()
    pair.until(lambda: "worker" in pair.core.acknowledged)
    for table, key, row in ("values", "late", ValueEntry("late", 2, "n", b"1")), ("doubt", "", StoreStaleness()):
        pair.core.tables[table][key] = row
        pair.hub.publish(table, key, row)
    pair.until(lambda: "late" in values.rows)
    assert seen == [(StoreStaleness("not synced"), False), (StoreStaleness(), True)]


def test_events_wait_for_acknowledgements_if_too_many_are_in_flight(pair: Pair) -> None:
    pair.until(lambda: pair.link.live)
    pair.publish(3 * EVENT_WINDOW)
    pair.until(lambda: len(pair.delivered) == EVENT_WINDOW)
    pair.link.acknowledge(EVENT_WINDOW)
    pair.until(lambda: len(pair.delivered) == 2 * EVENT_WINDOW)
    assert pair.core.acknowledged["rpc"] == EVENT_WINDOW
    pair.link.acknowledge(2 * EVENT_WINDOW)
    pair.until(lambda: len(pair.delivered) == 3 * EVENT_WINDOW)
    assert pair.delivered == pair.core.events


def test_events_are_sent_together_unless_an_answer_follows_or_the_detector_stops(pair: Pair) -> None:
    pair.until(lambda: pair.link.live)
    now = pair.loop.clock() + 1.0
    pair.loop.clock = lambda: now

    def delivered(count: int) -> None:
        def look() -> bool:
            turn()
            return len(pair.delivered) == count

        eventually(look, 60, f"{count} events", interval_s=0.0)

    def turn() -> None:
        pair.loop.call_soon(lambda: None)
        pair.loop.run_once()

    def waits() -> bool:
        """Whether an event that comes now stays where it is."""
        sent = pair.hub._consumers["rpc"].last_examined
        pair.publish(1)
        turn()
        return pair.hub._consumers["rpc"].last_examined == sent

    assert not waits()
    assert waits()
    assert waits()
    now += EVENT_INTERVAL
    delivered(3)
    assert waits()
    pair.hub.answer("rpc", 1, frames.AnswerFrame(77, None, ""))
    delivered(4)
    turn()
    assert pair.hub._consumers["rpc"].events_timer is None, "no timer is left for events that were sent"
    assert waits()
    pair.hub.publish_events(at_once=True)
    delivered(5)


def test_a_response_follows_the_events_that_its_request_caused(pair: Pair) -> None:
    answers: list[tuple[Any, str]] = []
    pair.until(lambda: pair.link.live)
    pair.link.ask(JoinRequest(("a",), False), lambda value, error: answers.append((value, error)))
    pair.until(lambda: pair.core.requests)
    (name, generation, number), request = pair.core.requests[0]
    assert plain.from_plain(request.body) == JoinRequest(("a",), False)
    seen_before: list[int] = []

    def answered() -> bool:
        if answers:
            seen_before.append(len(pair.delivered))
        return bool(answers)

    pair.publish(1)
    pair.hub.answer(name, generation, frames.AnswerFrame(number, 3, ""))
    pair.until(answered)
    assert answers == [(3, "")]
    assert seen_before == [1]


def test_a_change_of_the_filter_sends_no_event_before_the_row_of_its_member(pair: Pair) -> None:
    pair.until(lambda: pair.link.live)
    received: list[Any] = []
    pair.link._on_event = pair.link._on_frame = received.append
    consumer = pair.hub._consumers["rpc"]
    pair.hub.publish_member(member(1))
    pair.publish(1)
    pair.hub._handle(consumer, frames.FilterEvents(9, 0, ["*"], may_delay=False))
    pair.until(lambda: len(received) == 2)
    assert [type(item) for item in received] == [frames.MemberRow, UserEventReceived]


def test_a_request_without_response_is_sent_to_the_next_detector_with_its_number(pair: Pair) -> None:
    answers: list[str] = []
    pair.until(lambda: pair.link.live)
    pair.link.ask(EventRequest("e", b"", False), lambda _value, error: answers.append(error))
    requests = pair.core.requests
    pair.until(lambda: requests)
    pair.restart_detector()
    pair.until(lambda: len(requests) == 2)
    assert requests[0] == requests[1]
    pair.hub.answer("rpc", 1, frames.AnswerFrame(requests[1][0][2], None, "done"))
    pair.until(lambda: answers)
    assert answers == ["done"]


def test_query_updates_survive_a_failed_send(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    pair.until(lambda: pair.link.live)
    updates = [frames.QueryUpdate(1, "response", "n1", b"yes"), frames.QueryUpdate(1, "done", "", b"")]
    for update in updates:
        pair.hub.answer("rpc", 1, update)
    with monkeypatch.context() as patch:
        patch.setattr(zmq.Socket, "send", mock.Mock(side_effect=zmq.Again))
        pair.hub.flush()
    assert not pair.hub._consumers["rpc"].live
    pair.until(lambda: updates[-1] in pair.frames)
    assert [frame for frame in pair.frames if isinstance(frame, frames.QueryUpdate)] == updates


def test_responses_for_an_earlier_generation_of_the_consumer_are_dropped(pair: Pair) -> None:
    pair.until(lambda: pair.link.live)
    pair.hub.answer("rpc", 7, frames.AnswerFrame(1, "for another", ""))
    pair.publish(1)
    pair.until(lambda: pair.delivered)
    assert not any(isinstance(frame, frames.AnswerFrame) for frame in pair.frames)


@pytest.mark.integration
@pytest.mark.smoke
@pytest.mark.parametrize("seed", range(6))
def test_each_event_is_delivered_once_and_in_order_despite_restarts_of_the_detector(pair: Pair, seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(30):
        match rng.randrange(4):
            case 0:
                pair.restart_detector()
            case 1:
                pair.publish(rng.randrange(1, 200))
            case 2 if pair.delivered:
                pair.link.acknowledge(pair.delivered[-rng.randrange(1, 1 + min(50, len(pair.delivered)))].sequence)
            case _:
                pair.loop.call_soon(lambda: None)
                pair.loop.run_once()
    pair.publish(1)

    def everything() -> bool:
        if pair.delivered:
            pair.link.acknowledge(pair.delivered[-1].sequence)
        return len(pair.delivered) >= len(pair.core.events)

    pair.until(everything)
    assert pair.delivered == pair.core.events


def test_a_new_consumer_continues_after_the_last_acknowledged_event(pair: Pair) -> None:
    pair.until(lambda: pair.link.live)
    pair.publish(10)
    pair.until(lambda: len(pair.delivered) == 10)
    pair.link.acknowledge(6)
    pair.until(lambda: pair.core.acknowledged["rpc"] == 6)
    pair.link.close()
    pair.delivered.clear()
    pair.consumer.generation = 2
    pair.consumer.restart_callbacks.clear()
    pair.consumer.generations["detector"] = pair.generation
    pair.link = pair.new_link(-1)
    pair.until(lambda: len(pair.delivered) == 4)
    assert [event.sequence for event in pair.delivered] == [7, 8, 9, 10]


def test_unwanted_events_are_acknowledged_and_not_sent(pair: Pair) -> None:
    confirmations: list[str] = []
    pair.until(lambda: pair.link.live)
    pair.link.filter_events(["user:deploy", "member-join"], lambda _value, error: confirmations.append(error))
    pair.until(lambda: confirmations)
    pair.publish(2 * EVENT_WINDOW)
    pair.publish(1, "deploy")
    pair.publish(3)
    pair.until(lambda: pair.delivered)
    assert pair.delivered == [pair.core.events[2 * EVENT_WINDOW]]
    pair.hub.send_delayed()
    assert pair.core.acknowledged["rpc"] == 2 * EVENT_WINDOW
    pair.link.acknowledge(2 * EVENT_WINDOW + 1)
    pair.until(lambda: pair.core.acknowledged["rpc"] == 2 * EVENT_WINDOW + 4)


def test_a_consumer_without_wishes_gets_the_events_that_follow_a_new_filter(pair: Pair) -> None:
    confirmations: list[str] = []

    def confirm(_value: object, error: str) -> None:
        confirmations.append(error)

    pair.until(lambda: pair.link.live)
    pair.link.filter_events([], confirm)
    pair.until(lambda: confirmations)
    pair.publish(5)
    pair.hub.send_delayed()
    assert pair.core.acknowledged["rpc"] == 5
    pair.publish(2)
    pair.link.filter_events(["*"], confirm)
    pair.until(lambda: len(confirmations) == 2)
    pair.publish(1)
    pair.until(lambda: pair.delivered)
    assert pair.delivered == pair.core.events[-1:]


def test_events_before_a_new_filter_are_delivered_before_later_ones(pair: Pair) -> None:
    confirmations: list[str] = []

    def publish_second() -> None:
        if "query" in pair.hub._consumers["rpc"].filter and len(pair.core.events) == 1:
            pair.publish(1)

    pair.until(lambda: pair.link.live)
    pair.loop.before_wait.insert(0, publish_second)  # in the iteration in which the hub receives the filter
    pair.core.events.append(UserEventReceived(1, 5, "e", b"", False))
    pair.link.filter_events(["user", "query"], lambda _value, error: confirmations.append(error))
    pair.until(lambda: confirmations and len(pair.delivered) == 2)
    assert [event.sequence for event in pair.delivered] == [1, 2]


def test_the_events_after_a_change_of_the_handlers_wait_for_a_new_filter(pair: Pair) -> None:
    pair.until(lambda: pair.link.live)
    confirmations: list[str] = []
    pair.link.filter_events(["handlers", "user:old"], lambda _value, error: confirmations.append(error))
    pair.until(lambda: confirmations)
    pair.publish(1, "old")
    pair.core.events.append(HandlersChanged(2, {"rpc": []}))
    for name in ("old", "new"):
        pair.publish(1, name)
    pair.until(lambda: len(pair.delivered) == 2)
    pair.link.filter_events(["handlers", "user:new"], lambda _value, _error: None)
    pair.restart_detector()
    pair.until(lambda: len(pair.delivered) == 3)
    assert [event.sequence for event in pair.delivered] == [1, 2, 4]


@pytest.mark.parametrize("filters_first", [False, True])
def test_a_failed_send_after_a_change_of_the_handlers_stops_no_events(pair: Pair, filters_first: bool) -> None:
    def filter_events() -> None:
        pair.link.filter_events(["handlers", "*"], lambda _value, error: confirmations.append(error))

    confirmations: list[str] = []
    pair.until(lambda: pair.link.live)
    filter_events()
    pair.until(lambda: confirmations)
    pair.core.events.append(HandlersChanged(1, {"rpc": []}))
    pair.publish(1)
    pair.until(lambda: pair.delivered)
    if filters_first:
        filter_events()
        pair.until(lambda: len(confirmations) == 2)
    pair.hub._resume(pair.hub._consumers["rpc"])
    if not filters_first:
        filter_events()
    pair.until(lambda: len(pair.delivered) == 2)
    assert [event.sequence for event in pair.delivered] == [1, 2]


def test_filters_that_a_killed_detector_did_not_confirm_release_no_events_of_the_next_one(pair: Pair) -> None:
    confirmations: list[str] = []

    def filter_events() -> None:
        pair.link.filter_events(["handlers", "*"], lambda _value, error: confirmations.append(error))

    pair.until(lambda: pair.link.live)
    filter_events()
    filter_events()
    pair.restart_detector()
    for _ in range(2):
        pair.core.events.append(HandlersChanged(len(pair.core.events) + 1, {"rpc": []}))
        pair.publish(1)
    pair.until(lambda: len(confirmations) == 2 and pair.delivered)
    assert [event.sequence for event in pair.delivered] == [1]
    filter_events()
    pair.until(lambda: len(pair.delivered) > 1)
    filter_events()
    pair.until(lambda: len(pair.delivered) > 3)
    assert [event.sequence for event in pair.delivered] == [1, 2, 3, 4]


def test_events_that_may_be_delayed_wait_for_other_frames_or_the_next_second(pair: Pair) -> None:
    confirmations: list[str] = []
    pair.until(lambda: pair.link.live)
    pair.link.filter_events(["*"], lambda _value, error: confirmations.append(error), may_delay=True)
    pair.until(lambda: confirmations)
    pair.publish(2)
    pair.hub.flush()
    assert pair.hub._consumers["rpc"].last_examined == 0
    pair.hub.publish_member(member(1))
    pair.until(lambda: len(pair.delivered) == 2)
    pair.publish(1)
    pair.hub.send_delayed()
    pair.until(lambda: len(pair.delivered) == 3)


def test_frames_that_take_long_are_handled_in_separate_iterations(pair: Pair) -> None:
    pair.until(lambda: pair.frames)
    taken: list[int] = []

    def slow(_frame: Any) -> None:
        taken[-1] += 1
        began = pair.loop.clock()
        while pair.loop.clock() < began + RECEIVE_TIME:
            pass

    pair.frames.clear()
    pair.link._on_frame = slow
    for number in range(3):
        pair.hub.publish_member(member(number))
        pair.hub.flush()

    def turns() -> bool:
        taken.append(0)
        return sum(taken) == 3

    pair.until(turns)
    assert max(taken) == 1
