"""Invented nodes: how many are accepted, and how nodes that exist join and stay among them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from serfmp.detector.effects import SendPacket
from serfmp.detector.swim.admission import NEWCOMERS
from serfmp.detector.swim.node_table import NodeState
from serfmp.model.events import EventKind, MembersChanged
from serfmp.wire.address import to_text
from serfmp.wire.messages import Ack, Alive, Ping, PushPullNode, decode_packet_message
from serfmp.wire.push_pull import encode_push_pull
from tests.detector.rig import OWN, PORT, VERSIONS, Rig, address_of

LIMIT = 400


def invent(rig: Rig, count: int, prefix: str = "invented") -> None:
    for number in range(count):
        rig.alive(f"{prefix}{number}")


def answer_pings(rig: Rig, exists: Callable[[str], bool]) -> set[str]:
    """Answer the pings since the last look for nodes that exist. Return the names of all that were pinged."""
    pinged = set()
    for effect in rig.take():
        if isinstance(effect, SendPacket):
            for part in effect.parts:
                message = decode_packet_message(part)
                if isinstance(message, Ping):
                    pinged.add(message.node)
                    if exists(message.node):
                        rig.receive(Ack(message.sequence), effect.destination)
    return pinged


def run(rig: Rig, seconds: int, exists: Callable[[str], bool]) -> None:
    for _ in range(seconds * 10):
        rig.pass_time(0.1)
        answer_pings(rig, exists)


def names(rig: Rig) -> set[str]:
    return {record.name for record in rig.core._swim.table}


def is_real(name: str) -> bool:
    return name.startswith("real")


def test_unverified_nodes_are_limited_and_known_ones_stay() -> None:
    rig = Rig(stranger_limit=LIMIT)
    invent(rig, 10, "real")
    invent(rig, 3 * LIMIT)
    assert len(names(rig)) == LIMIT
    assert {f"real{number}" for number in range(10)} < names(rig)
    assert len(list(rig.core.members())) == LIMIT


def test_with_a_key_only_the_size_of_the_table_is_limited() -> None:
    rig = Rig(stranger_limit=LIMIT, node_limit=2 * LIMIT, keys=(bytes(16),))
    invent(rig, 3 * LIMIT, "real")
    assert len(names(rig)) == 2 * LIMIT


def test_a_new_node_that_answers_replaces_the_last_unverified_one() -> None:
    rig = Rig(stranger_limit=LIMIT)
    invent(rig, LIMIT - 1)
    rig.take()
    rig.alive("real")
    assert "real" not in names(rig)
    answer_pings(rig, is_real)
    assert "real" in names(rig)
    assert f"invented{LIMIT - 2}" not in names(rig)
    assert len(names(rig)) == LIMIT
    published = [(event.kind, event.members[0].name) for event in rig.events() if isinstance(event, MembersChanged)]
    assert published == [(EventKind.MEMBER_REAP, f"invented{LIMIT - 2}"), (EventKind.MEMBER_JOIN, "real")]


def test_the_answer_of_a_new_node_may_take_some_seconds() -> None:
    rig = Rig(stranger_limit=LIMIT)
    invent(rig, LIMIT - 1)
    rig.take()
    rig.alive("real")
    packets = [effect for effect in rig.take() if isinstance(effect, SendPacket)]
    messages = [decode_packet_message(part) for packet in packets for part in packet.parts]
    (ping,) = (message for message in messages if isinstance(message, Ping) and message.node == "real")
    rig.pass_time(3.0)
    rig.receive(Ack(ping.sequence), packets[0].destination)
    assert "real" in names(rig)


def connect(rig: Rig, name: str, host: str = "", incarnation: int = 1) -> None:
    """Let a node start a push/pull with the local one, from its own address or from `host`."""
    joining = PushPullNode(Alive(incarnation, name, address_of(name), PORT, b"", VERSIONS), int(NodeState.ALIVE))
    source = (host or to_text(address_of(name)), 40000)
    rig.core.receive_stream(1, encode_push_pull(True, [joining], b""), source, rig.now)
    while rig.core.work(rig.now, 100):
        pass


@pytest.mark.parametrize("host", ["", "192.0.2.1"])
def test_a_node_that_connects_is_pinged_during_a_flood_of_invented_nodes(host: str) -> None:
    rig = Rig(stranger_limit=LIMIT)
    invent(rig, LIMIT + NEWCOMERS + 10)
    answer_pings(rig, is_real)
    connect(rig, "real", host)
    assert answer_pings(rig, is_real) == {"real"}
    assert "real" in names(rig)


def test_a_node_that_connects_is_pinged_again_if_packets_are_lost() -> None:
    rig = Rig(stranger_limit=LIMIT)
    invent(rig, LIMIT)
    connect(rig, "real")
    run(rig, 10, lambda _name: False)
    assert "real" not in names(rig)
    run(rig, 10, is_real)
    assert "real" in names(rig)


def test_a_node_that_answers_displaces_none_from_a_small_table() -> None:
    rig = Rig(stranger_limit=LIMIT)
    invent(rig, 3)
    connect(rig, "real", incarnation=0)
    answer_pings(rig, is_real)
    assert names(rig) >= {"invented0", "invented1", "invented2"}


def test_nodes_that_answered_are_never_displaced() -> None:
    rig = Rig(node_limit=4)
    invent(rig, 3, "real")
    for number in range(3):
        rig.node(f"real{number}").answered = True
    rig.alive("realmost")
    answer_pings(rig, is_real)
    assert names(rig) == {OWN, "real0", "real1", "real2"}


def test_silent_members_are_accused_no_faster_than_they_are_probed() -> None:
    rig = Rig()
    invent(rig, 300, "real")
    invent(rig, 600, "unreachable")
    run(rig, 30, is_real)
    assert 0 < sum(record.state is not NodeState.ALIVE for record in rig.core._swim.table) <= 30


def test_a_silent_new_node_is_refused_if_the_table_is_full() -> None:
    rig = Rig(stranger_limit=LIMIT)
    invent(rig, LIMIT)
    rig.receive(Alive(1, "late", address_of("late"), PORT, b"", VERSIONS))
    run(rig, 3, is_real)
    assert "late" not in names(rig)
