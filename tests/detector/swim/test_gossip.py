"""Dissemination: at once, repeated by ticks, within the size of a packet."""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any

import pytest
from msgspec import structs

from serfmp.detector.effects import Count, SendPacket
from serfmp.detector.swim.gossip import EVENTS_BURST, FOLLOW_UPS
from serfmp.detector.swim.recent_changes import REPEATED_PERIODS
from serfmp.model.core_config import LAN, LOCAL, WAN
from serfmp.model.requests import EventRequest
from serfmp.wire.messages import Ack, Alive, Ping, User
from serfmp.wire.msgpack_raw import pack
from serfmp.wire.serf_messages import QueryMessage, UserEvent, encode_serf
from tests.detector.rig import OWN, OWN_ADDRESS, PORT, Rig


def rig_with(count: int, **config: Any) -> Rig:
    """Return a core that knows so many other nodes, without a probe in flight."""
    rig = Rig(**config)
    for number in range(count):
        rig.alive(f"n{number}")
    rig.take()
    rig.forget_queue()
    rig.core._swim.prober.cancel()
    return rig


def event_packets(rig: Rig) -> list[SendPacket]:
    """Packets since the last look that carry user messages."""
    return [
        effect for effect in rig.take() if isinstance(effect, SendPacket) and any(part[0] == 8 for part in effect.parts)
    ]


def send_event(rig: Rig, name: str, payload: bytes = b"", ltime: int = 1) -> None:
    rig.serf(UserEvent(ltime, name, payload, coalesce=False))


def send_query(rig: Rig, ltime: int) -> None:
    rig.serf(QueryMessage(ltime, 7, OWN_ADDRESS, PORT, "asker", (), 0, 0, 10**9, "load", b""))


def test_a_new_message_is_sent_to_several_nodes_at_once() -> None:
    rig = rig_with(5)
    send_event(rig, "deploy")
    rig.pass_time(0.011)
    packets = event_packets(rig)
    assert len({packet.destination for packet in packets}) == len(packets) == 3
    assert all(packet.checksum for packet in packets)


def test_events_and_queries_are_not_returned_at_once_to_the_node_that_sent_them() -> None:
    for message in (
        UserEvent(1, "deploy", b"", coalesce=False),
        QueryMessage(1, 7, OWN_ADDRESS, PORT, "asker", (), 0, 0, 10**9, "load", b""),
    ):
        rig = rig_with(3)
        rig.pass_time(0.011)  # the flush that was planned for the nodes
        sender = rig.node("n0").endpoint
        rig.serf(message, sender)
        rig.pass_time(0.011)
        assert {packet.destination for packet in event_packets(rig)} == {rig.node(f"n{n}").endpoint for n in (1, 2)}


def test_messages_of_several_nodes_are_sent_to_all_of_them() -> None:
    rig = rig_with(3)
    for number in range(3):
        rig.serf(UserEvent(1, f"e{number}", b"", coalesce=False), rig.node(f"n{number}").endpoint)
    rig.pass_time(0.011)
    assert len(event_packets(rig)) == 3


@pytest.mark.parametrize(("names", "sent"), [("aaaaaaaa", 1 + FOLLOW_UPS), ("abcdefgh", 1)])
def test_only_a_few_updates_of_one_member_bypass_the_gossip_timer(names: str, sent: int) -> None:
    rig = rig_with(5, profile=structs.replace(LAN, gossip_interval=3600.0))
    rig.pass_time(3601)
    rounds = 0
    for number, name in enumerate(names):
        rig.take()
        rig.alive(name, 1 + number, meta=pack(number))
        rig.pass_time(0.02)
        rounds += any(isinstance(effect, SendPacket) for effect in rig.take())
    assert rounds == sent


def test_messages_of_a_burst_share_packets() -> None:
    rig = rig_with(5)
    for number in range(20):
        send_event(rig, f"e{number}")
    rig.pass_time(0.011)
    packets = event_packets(rig)
    assert len(packets) == 3
    assert all(len(packet.parts) == 20 for packet in packets)


def test_a_long_burst_is_sent_without_waiting_for_ticks() -> None:
    rig = rig_with(5)
    for number in range(200):
        send_event(rig, f"e{number}", bytes(60), ltime=number + 1)
    rig.pass_time(0.06)
    parts = {part for packet in event_packets(rig) for part in packet.parts if part[0] == 8}
    assert len(parts) == 200


def test_messages_leave_the_queue_at_the_retransmit_limit() -> None:
    for count, limit in ((1, 6), (5, 8), (20, 10)):
        rig = rig_with(count)
        send_event(rig, "deploy")
        rig.pass_time(5)
        copies = sum(part[0] == 8 for packet in event_packets(rig) for part in packet.parts)
        assert copies == limit
        assert rig.core.stats()["event_queue"] == "0"


def test_a_small_retransmit_limit_limits_the_first_copies_too() -> None:
    rig = rig_with(5, profile=LOCAL)
    send_event(rig, "deploy")
    rig.pass_time(5)
    assert sum(part[0] == 8 for packet in event_packets(rig) for part in packet.parts) == 7, "one is not counted"


def test_messages_queued_without_other_members_reach_later_ones() -> None:
    rig = rig_with(0)
    send_event(rig, "deploy")
    rig.pass_time(10)
    assert event_packets(rig) == []
    rig.alive("x")
    rig.pass_time(0.3)
    assert event_packets(rig)


def test_a_message_larger_than_a_packet_is_counted_and_not_queued() -> None:
    rig = rig_with(3)
    send_event(rig, "big", bytes(1400))
    assert Count("serfmp.queue.oversize.Event") in rig.take()
    assert rig.core.stats()["event_queue"] == "0"


@pytest.mark.parametrize("overhead", [0, 29])
def test_no_packet_exceeds_its_size(overhead: int) -> None:
    rig = rig_with(8, keys=(bytes(32),) if overhead else ())
    for number in range(300):
        send_event(rig, f"event{number}", bytes(number * 7 % 512), ltime=number + 1)
        rig.alive(f"m{number}")
        if number % 10 == 0:
            rig.receive(Ping(number, OWN))
            rig.pass_time(0.05)
    rig.pass_time(3)
    packets = [effect for effect in rig.take() if isinstance(effect, SendPacket)]
    sizes = [
        sum(len(part) + 2 for part in packet.parts)
        + (2 if len(packet.parts) > 1 else -2)
        + 5 * packet.checksum
        + overhead
        for packet in packets
    ]
    assert 1300 < max(sizes) <= 1400
    assert all(all(packet.parts) for packet in packets)


def test_a_full_queue_drops_and_counts_messages() -> None:
    rig = rig_with(0, queue_depth_limit=10)
    for number in range(25):
        send_event(rig, f"e{number}")
    counts = [effect.amount for effect in rig.take() if effect == Count("serfmp.queue.dropped.Event")]
    assert sum(counts) == 15
    assert rig.core.stats()["event_queue"] == "10"


def test_acks_carry_queued_messages() -> None:
    rig = rig_with(3)
    send_event(rig, "deploy")
    rig.pass_time(0.011)
    rig.take()
    rig.receive(Ping(7, OWN), ("127.0.0.9", 9))
    ((_, messages),) = rig.sent()
    assert messages[0] == Ack(7)
    assert messages[1] == User(encode_serf(UserEvent(1, "deploy", b"", coalesce=False)))


def test_a_tick_sends_each_message_of_a_deep_queue_once() -> None:
    rig = rig_with(1)
    for number in range(200):
        send_event(rig, f"e{number}", bytes(60), ltime=number + 1)
    rig.pass_time(0.19)
    rig.take()
    rig.pass_time(0.2)
    packets = event_packets(rig)
    parts = [part for packet in packets for part in packet.parts if part[0] == 8]
    assert len(packets) >= 15
    assert len(set(parts)) == 200
    # The last packet is filled up with what was sent before.
    assert len(parts) < 200 + 2 * len(packets[0].parts)


def test_after_a_pause_two_messages_are_sent_at_once_and_the_next_ones_together() -> None:
    rig = rig_with(5)
    rig.pass_time(1)
    rig.take()
    sent = []
    for number in range(5):
        send_event(rig, f"e{number}", ltime=number + 1)
        rig.pass_time(0)
        sent.append(len(event_packets(rig)))
    assert sent == [3, 3, 0, 0, 0]
    rig.pass_time(0.011)
    assert [len(packet.parts) for packet in event_packets(rig)] == [3, 3, 3]


def test_regular_messages_need_no_timer_though_some_come_a_moment_early() -> None:
    rig = rig_with(5)
    rig.pass_time(1)
    rig.take()
    for number in range(20):
        send_query(rig, ltime=number + 1)
        rig.core.advance(rig.now, rig.now)
        assert event_packets(rig)
        rig.pass_time(0.0099 if number % 2 else 0.0101)
        rig.take()


def stream_events(rig: Rig, rate: int, *, own: bool) -> tuple[list[float], int]:
    """Let a core send or receive events for 3 s. Return how long each waited, and the packets with new events."""
    waiting: dict[bytes, float] = {}
    waits, packets = [], 0
    for step in range(3000):
        if step % (1000 // rate) == 0:
            payload = b"<%d>" % step
            waiting[payload] = rig.now
            if own:
                rig.core.request(("rpc", 1, step), EventRequest("e", payload, False), rig.now)
            else:
                send_event(rig, "e", payload, ltime=step + 1)
        for sequence in list(rig.core._context.pings):
            rig.receive(Ack(sequence))
        rig.pass_time(0.001)
        sent = [b"".join(packet.parts) for packet in event_packets(rig)]
        packets += sum(any(payload in packet for payload in waiting) for packet in sent)
        waits += [rig.now - waiting.pop(payload) for payload in list(waiting) if payload in b"".join(sent)]
    assert len(waiting) <= rate // 14
    return waits, packets


@pytest.mark.parametrize(
    ("rate", "own", "longest_wait", "transmissions"),
    [(10, True, 0, 10), (20, True, 0, 20), (20, False, 0, 20), (100, True, 0.029, 35), (100, False, 0.068, 15)],
)
def test_only_frequent_events_wait_to_share_packets(rate, own, longest_wait, transmissions) -> None:
    rig = rig_with(3)
    rig.pass_time(0.011)
    waits, packets = stream_events(rig, rate, own=own)
    assert max(waits) <= longest_wait + 0.0011
    assert packets <= 3 * (3 * transmissions + 2 * EVENTS_BURST)


@pytest.mark.parametrize(
    ("send", "text"), [(lambda rig: send_query(rig, 1), b"asker"), (lambda rig: rig.alive("newcomer"), b"newcomer")]
)
def test_other_messages_do_not_wait_for_frequent_events(send, text) -> None:
    rig = rig_with(5)
    stream_events(rig, 100, own=False)
    for ltime in itertools.count(4000):
        send_event(rig, "e", ltime=ltime)
        rig.pass_time(0.01)
        if event_packets(rig):
            break
    send_event(rig, "waits", ltime=ltime + 1)
    rig.pass_time(0.01)
    assert not any(b"waits" in part for packet in event_packets(rig) for part in packet.parts)
    send(rig)
    rig.pass_time(0)
    assert sum(text in b"".join(packet.parts) for packet in event_packets(rig)) == 3


@pytest.mark.parametrize(("rate", "own", "targets"), [(10, True, 3), (100, True, 6), (100, False, 3)])
def test_own_events_that_have_waited_go_to_more_nodes(rate, own, targets) -> None:
    rig = rig_with(9)
    stream_events(rig, rate, own=own)
    # The packets of one transmission are the same object. A retransmission can be equal to them.
    copies = Counter(id(effect.parts) for effect in rig.effects if isinstance(effect, SendPacket))
    assert max(copies.values()) == targets


def test_a_ping_does_not_take_an_event_that_waits_for_several_nodes() -> None:
    rig = rig_with(5)
    send_event(rig, "deploy")
    assert rig.core._swim.gossip.piggyback(b"ping") == (b"ping",)
    rig.pass_time(0.011)
    assert len(rig.core._swim.gossip.piggyback(b"ping")) == 2


def test_member_messages_and_events_share_packets_under_load() -> None:
    rig = rig_with(5)
    rig.pass_time(1)
    rig.take()
    for number in range(400):
        rig.alive(f"m{number}")
        send_event(rig, f"e{number}", bytes(60), ltime=number + 1)
    rig.pass_time(0.05)
    parts = [part for packet in rig.take() if isinstance(packet, SendPacket) for part in packet.parts]
    events = sum(part[0] == 8 for part in parts)
    assert 0.2 < events / len(parts) < 0.8


def test_beyond_the_budget_only_ticks_send_and_a_warning_is_logged() -> None:
    rig = rig_with(5, gossip_budget=64 * 1024)
    rig.pass_time(1)
    rig.take()
    for number in range(3000):
        send_event(rig, f"e{number}", bytes(60), ltime=number // 100 + 1)
    rig.pass_time(1)
    effects = rig.take()
    spent = sum(len(part) + 2 for effect in effects if isinstance(effect, SendPacket) for part in effect.parts)
    # What may be saved up, one second's budget, one packet to each of three targets per tick, and each time the last.
    assert 64 * 1024 < spent < 1.1 * 64 * 1024 + 6 * 3 * 1400 + 3 * 1400
    assert any(effect == Count("serfmp.gossip.budget") for effect in effects)
    assert sum("reached its bandwidth limit" in repr(effect) for effect in effects) == 1


def test_a_dead_node_gets_only_accusations_of_itself_and_one_that_left_gets_no_gossip() -> None:
    rig = rig_with(2)
    rig.dead("n0")
    rig.dead("n1", sender="n1")
    rig.take()
    send_event(rig, "deploy")
    rig.pass_time(1)
    sent = {(place, getattr(message, "node", None)) for place, messages in rig.sent() for message in messages}
    assert sent == {(rig.node("n0").endpoint, "n0")}


def test_the_tick_rests_while_the_queues_are_empty() -> None:
    rig = rig_with(3)
    gossip = rig.core._swim.gossip
    rig.pass_time(0.21)
    assert gossip._ticker._timer is None
    send_event(rig, "deploy")
    assert gossip._ticker._timer is not None
    assert gossip._ticker._timer.deadline <= rig.now + 0.2
    sent = 0
    while gossip._ticker._timer is not None:
        sent += len(event_packets(rig))
        rig.core._swim.prober.cancel()
        rig.pass_time(0.05)
    sent += len(event_packets(rig))
    assert sent >= gossip.queues[-1].transmit_limit
    assert not any(queue.size for queue in gossip.queues)


def test_messages_wait_while_the_gossip_process_is_away() -> None:
    rig = rig_with(5)
    rig.core.gossip_disconnected(rig.now)
    send_event(rig, "deploy")
    rig.pass_time(5)
    assert event_packets(rig) == []
    rig.core.gossip_connected(rig.now)
    rig.pass_time(5)
    assert sum(part[0] == 8 for packet in event_packets(rig) for part in packet.parts) == 8


@pytest.mark.parametrize("profile", [LAN, WAN, LOCAL], ids=["lan", "wan", "local"])
@pytest.mark.parametrize("others", [4, 7, 20])
@pytest.mark.parametrize("rate", [10, 100])
def test_the_copies_of_each_event_outlast_an_outage_shorter_than_a_gossip_interval(profile, others, rate) -> None:
    # Without probes, which would carry further copies.
    rig = rig_with(others, profile=structs.replace(profile, probe_interval=1e6))
    times: dict[bytes, list[float]] = {}
    for step in range(400):
        if step < 100 and step % (100 // rate) == 0:
            rig.core.request(("rpc", 1, step), EventRequest(f"e{step}", b"", coalesce=False), rig.now)
        rig.pass_time(0.01)
        for packet in event_packets(rig):
            for part in packet.parts:
                times.setdefault(part, []).append(rig.now)
    assert len(times) == rate
    assert min(sent[-1] - sent[0] for sent in times.values()) > profile.gossip_interval - 0.011


# --- updates of members -----------------------------------------------------------------------------------------------

NEW_TAGS = b"\xff\x81\xa1a\xa1b"


def rig_at_rest(**config: Any) -> Rig:
    """Return a core with 19 other nodes, whose joins are neither gossiped nor repeated."""
    rig = rig_with(19, **config)
    outlast_changes(rig)
    return rig


def outlast_changes(rig: Rig) -> None:
    """Answer pings until they repeat no change."""
    for _ in range(REPEATED_PERIODS + 1):
        rounds_about(rig, "n0")


def rounds_about(rig: Rig, name: str) -> list[int]:
    """Run the gossip to its end. Return for each round how many packets other than pings were about a node."""
    rounds = []
    for _ in range(200):
        rig.pass_time(0.005)
        packets = 0
        for destination, (first, *rest) in rig.sent():
            if isinstance(first, Ping):
                rig.receive(Ack(first.sequence), destination)
            else:
                packets += any(isinstance(message, Alive) and message.node == name for message in (first, *rest))
        rounds += [packets] if packets else []
    return rounds


def test_a_lone_update_needs_one_tick_and_pings_repeat_it() -> None:
    rig = rig_at_rest()
    rig.alive("n1", 2, meta=NEW_TAGS)
    assert rounds_about(rig, "n1") == [3, 5]
    assert not rig.queued()
    rig.pass_time(1.1)
    assert any(NEW_TAGS in part for packet in rig.take() if isinstance(packet, SendPacket) for part in packet.parts)


@pytest.mark.parametrize("reason", ["join", "refutation", "same tags", "other update", "event", "lost ping"])
def test_other_alive_messages_get_all_their_transmissions(reason: str) -> None:
    rig, name = rig_at_rest(), "new" if reason == "join" else "n1"
    if reason == "refutation":
        rig.suspect(name)
    if reason == "lost ping":
        rig.pass_time(2)
        for number in range(19):  # ends the suspicions
            rig.alive(f"n{number}", 2)
        rig.forget_queue()
        rig.core._swim.prober.cancel()
        outlast_changes(rig)
    rig.alive(name, 3, **({} if reason == "same tags" else {"meta": NEW_TAGS}))
    if reason == "other update":
        rig.alive("n2", 2, meta=NEW_TAGS)
    if reason == "event":
        send_event(rig, "deploy")
    rounds = rounds_about(rig, name)
    assert max(rounds) == 3
    assert len(rounds) >= 3


def test_an_update_gets_all_transmissions_of_a_profile_that_has_few() -> None:
    rig = rig_at_rest(profile=LOCAL)
    rig.alive("n1", 2, meta=NEW_TAGS)
    assert rounds_about(rig, "n1") == [3, 3, 1]


def test_an_update_gets_all_transmissions_if_pings_have_no_room_for_the_recent_changes() -> None:
    rig, long_tags = rig_at_rest(), b"\xff" + pack({"a": "b" * 400})
    rounds = []
    for name in ("n1", "n2", "n3"):
        rig.alive(name, 2, meta=long_tags)
        rounds.append(rounds_about(rig, name))
    assert [max(packets) for packets in rounds] == [5, 5, 3]
