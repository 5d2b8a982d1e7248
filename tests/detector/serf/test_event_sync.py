"""Which push/pull messages carry user events."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.detector.effects import AnswerStream
from serfmp.detector.serf.event_sync import REPLAY_BYTES
from serfmp.detector.snapshot import snapshot_lines
from serfmp.model.events import UserEventReceived
from serfmp.model.requests import JoinRequest
from serfmp.wire.serf_messages import UserEvent
from serfmp.wire.serf_state import HASHES_LIMIT
from serfmp.wire.snapshot import replay as replay_snapshot
from tests.detector.rig import PORT, Rig, address_of

SERF, SERFMP = "Serf", "serfmp"


def node(name, events=(), program=SERFMP, is_new=False, **config):
    """Return a node that has received `events`, which are pairs of Lamport time and payload."""
    rig = Rig(node=name, address=address_of(name), replay_on_join=not is_new, **config)
    rig.is_serf = program == SERF
    receive(rig, events)
    return rig


def receive(rig, events):
    for ltime, payload in events:
        rig.serf(UserEvent(ltime, "deploy", payload, False))


def finish_work(rig):
    while rig.core.work(rig.now, 1000):
        pass


def as_serf_reads(request):
    """Hide the fields that Serf does not know."""
    return request.replace(b"KnownEvents", b"knownEvents").replace(b"LacksEvents", b"lacksEvents")


def carry(one, other, streams):
    """Let `other` answer these push/pulls of `one`, and those that follow. Return all messages in order."""
    messages = []
    for stream in streams:
        request = as_serf_reads(stream.request) if one.is_serf or other.is_serf else stream.request
        other.core.receive_stream(1, request, ("127.0.0.9", 40000), other.now)
        finish_work(other)
        (answer,) = [effect.reply for effect in other.take() if isinstance(effect, AnswerStream)]
        one.core.stream_replied(stream.token, answer, "", now=one.now)
        finish_work(one)
        messages += [stream.request, answer, *carry(one, other, one.exchanges())]
    return messages


def begin(one, other):
    name = other.core._context.config.node
    one.alive(name)
    push_pull = one.core._swim.push_pull
    if one.is_serf:
        one.core._context.tasks.start(push_pull.exchange(one.node(name).endpoint, join=False))
    else:
        push_pull.exchange_with(one.node(name))
    return one.exchanges()


def exchange(one, other):
    """Run a routine push/pull. Return for each of its messages whether it has events."""
    return [b"deploy" in message for message in carry(one, other, begin(one, other))]


def ran(rig):
    rig.take()
    events = [getattr(effect, "event", None) for effect in rig.effects]
    return [(event.ltime, event.payload) for event in events if isinstance(event, UserEventReceived)]


def test_a_push_pull_has_only_the_newest_events_that_peers_can_read():
    events = [(ltime, bytes([sender]) * 9000) for ltime in range(1, 501) for sender in range(5)]
    full, empty = node("a", events), node("b")
    messages = carry(empty, full, begin(empty, full))
    assert REPLAY_BYTES * 0.9 < max(map(len, messages)) < REPLAY_BYTES * 1.1
    got = ran(empty)
    assert got == events[-len(got) :]


A, B, C = (1, b"a"), (2, b"b"), (2, b"c")


@pytest.mark.parametrize(
    ("ours", "theirs", "peer", "has_events"),
    [
        ([A, B], [A, B], SERFMP, [False, False]),
        ([A], [A, B], SERFMP, [False, True]),
        ([A, B], [A], SERFMP, [False, False, True, False]),
        ([A, B], [B], SERFMP, [False, False, True, False]),
        ([A, B], [A, C], SERFMP, [False, True, True, False]),
        ([A], [(513, b"a")], SERFMP, [False, True, True, False]),
        ([A, B], [A, B], SERF, [False, True]),
        ([A, B], [A, C], SERF, [False, True, True, True]),
        ([A], [], SERF, [False, False, True, True]),
    ],
)
def test_events_travel_only_to_a_node_that_lacks_one(ours, theirs, peer, has_events):
    one, other = node("one", ours), node("other", theirs, peer)
    assert exchange(one, other) == has_events
    assert set(ran(one)) == set(ran(other)) == {*ours, *theirs}
    assert exchange(one, other) == [False, peer is SERF]


def test_serf_gets_an_event_before_its_oldest_in_an_exchange_that_it_starts():
    one, old = node("one", [A, B]), node("old", [B], SERF)
    assert exchange(one, old) == [False, True]
    assert exchange(old, one) == [True, True]
    assert ran(old) == [B, A]


@pytest.mark.parametrize("peer", [SERFMP, SERF])
def test_an_event_that_is_on_its_way_starts_no_repair(peer):
    one, other = node("one", [A]), node("other", [A], peer)
    streams = begin(one, other)
    one.now += 0.1
    receive(one, [B])
    assert len(carry(one, other, streams)) == 2


def test_the_clock_in_the_snapshot_does_not_pass_events_that_have_not_arrived():
    one, other = node("one", [A, B]), node("other", [A])
    (request,) = begin(one, other)
    other.core.receive_stream(1, request.request, ("127.0.0.9", 40000), other.now)
    finish_work(other)
    other.take()
    snapshot, *_ = replay_snapshot(snapshot_lines(other.saved))
    restarted = node("other", found=snapshot)
    exchange(one, restarted)
    assert ran(restarted) == [B]


def test_a_node_with_too_many_events_for_hashes_sends_the_events():
    events = [(1 + number % 500, b"%d" % number) for number in range(HASHES_LIMIT + 1)]
    one, other = node("one", events), node("other")
    assert exchange(one, other) == [True, True]
    assert len(ran(other)) == len(events)


@pytest.mark.parametrize("replay", [False, True])
def test_the_answer_to_a_join_has_events_only_if_they_are_wanted(replay):
    new, seed = node("new", is_new=True), node("seed", [A, B])
    new.core.request(("rpc", 1, 1), JoinRequest((f"127.0.0.9:{PORT}",), replay), new.now)
    assert [b"deploy" in message for message in carry(new, seed, new.exchanges())] == [False, replay]
    assert exchange(new, seed) == exchange(seed, new) == [False, False]
    assert ran(new) == ([A, B] if replay else [])


def test_a_slow_join_replays_events_although_a_member_found_the_new_host_first():
    new, member = node("new", is_new=True), node("member", [A, B])
    new.core.request(("rpc", 1, 1), JoinRequest((f"127.0.0.9:{PORT}",), replay=True), new.now)
    exchange(member, new)
    assert ran(new) == [A, B]


EVENTS = st.lists(st.tuples(st.sampled_from([1, 2, 3, 4, 400, 515, 700]), st.sampled_from([b"", b"a"])), max_size=5)
PAST = st.fixed_dictionaries(
    {
        "before": EVENTS,
        "withholds": st.booleans(),
        "minimum": st.integers(0, 4),
        "after": EVENTS,
        "age": st.sampled_from([0, 100]),
        "config": st.fixed_dictionaries(
            {
                "is_new": st.booleans(),
                "keys": st.sampled_from([(), (bytes(16),)]),
                "seeds": st.sampled_from([(), ("127.0.0.9",)]),
            }
        ),
    }
)


def node_with_past(name, past, program):
    rig = node(name, past["before"], program, **past["config"])
    if past["withholds"]:
        rig.core._serf.event_sync.withhold()
    rig.core._serf.events.ring.raise_minimum(min(past["minimum"], rig.core._serf.events.clock.time))
    receive(rig, past["after"])
    rig.now += past["age"]
    return rig


@given(PAST, PAST)
def test_hashes_deliver_what_a_full_exchange_delivers_and_then_no_event_travels(ours, theirs):
    results = []
    for program in SERF, SERFMP:
        one, other = node_with_past("one", ours, program), node_with_past("other", theirs, program)
        exchange(one, other)
        if not ours["config"]["keys"] or not theirs["config"]["keys"]:
            exchange(other, one)  # without a key, a node that is far behind trusts only an exchange that it starts
        results.append((ran(one), ran(other)))
    # A responder that is behind also offers what only its own clock counts as recent, as Serf does in a request.
    oldest = one.core._serf.events.first_recent
    for full, hashed in zip(*results, strict=True):
        assert [event for event in hashed if event in full or event[0] >= oldest] == full
    exchange(other, one)
    assert exchange(one, other) == exchange(other, one) == [False, False]
