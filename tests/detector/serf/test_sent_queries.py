"""Sent queries: their responses and their end."""

import pytest

from serfmp.detector.effects import Endpoint, QueryProgress
from serfmp.detector.serf.received_queries import ACK, NO_BROADCAST
from serfmp.model.requests import QueryRequest
from serfmp.wire.messages import User
from serfmp.wire.serf_messages import QueryMessage, decode_serf
from serfmp.wire.snapshot import SnapshotState
from tests.detector.rig import OWN, STRANGER, Rig


@pytest.mark.parametrize("relayed", [False, True])
def test_a_forged_response_does_not_suppress_the_one_of_the_member(relayed: bool) -> None:
    rig = Rig()
    rig.alive("x")
    rig.core.request(("rpc", 1, 1), QueryRequest("q", b"", (), {}, ack=False, relay_factor=0, timeout=5.0), rig.now)
    rig.answer_query("x", b"real" if relayed else b"forged", source=STRANGER)
    for payload in (b"real", b"real", b"other"):
        rig.answer_query("x", payload)
    rig.answer_query("x", b"forged", source=STRANGER)
    responses = [effect.payload for effect in rig.take() if isinstance(effect, QueryProgress)]
    assert responses == ([b"real"] if relayed else [b"forged", b"real"])


def test_responses_with_invented_names_are_limited() -> None:
    rig = Rig(node_limit=3)
    rig.core.request(("rpc", 1, 1), QueryRequest("q", b"", (), {}, ack=True, relay_factor=0, timeout=5.0), rig.now)
    rig.take()
    for number in range(10):
        for flags in (0, ACK):
            rig.answer_query(f"invented{number}", b"", flags)
    assert sum(isinstance(effect, QueryProgress) for effect in rig.take()) <= 6


def test_an_expired_query_is_not_sent_to_nodes_that_join_later() -> None:
    rig = Rig()
    for number, timeout in enumerate((5.0, 50.0)):
        request = QueryRequest("q", b"", (), {}, ack=False, relay_factor=0, timeout=timeout)
        rig.core.request(("rpc", 1, number), request, rig.now)
    rig.pass_time(7.0)
    assert rig.core.stats()["query_queue"] == "1"
    rig.pass_time(45.0)
    assert rig.core.stats()["query_queue"] == "0"


def send_query(rig: Rig, *nodes: str) -> list[tuple[Endpoint, QueryMessage]]:
    """Return the copies of a query that leave at once."""
    rig.take()
    request = QueryRequest("q", b"", nodes, {}, ack=False, relay_factor=0, timeout=5.0, direct=True)
    rig.core.request(("rpc", 1, len(rig.effects)), request, rig.now)
    packets = [(destination, message) for destination, messages in rig.sent() for message in messages]
    return [(destination, decode_serf(one.payload)) for destination, one in packets if isinstance(one, User)]


def test_a_direct_query_goes_only_to_its_nodes_and_advances_no_clock() -> None:
    rig = Rig()
    for name in "xyz":
        rig.alive(name)
    before = rig.core.stats()["query_time"]
    copies = send_query(rig, "x", OWN, "y", "x")
    assert [destination for destination, _ in copies] == [rig.node("x").endpoint, rig.node("y").endpoint]
    assert {(query.flags, query.ltime) for _, query in copies} == {(NO_BROADCAST, int(before) - 1)}
    assert (rig.core.stats()["query_time"], rig.core.stats()["query_queue"]) == (before, "0")
    rig.answer_query("x", b"here")
    assert [effect.payload for effect in rig.take() if isinstance(effect, QueryProgress)] == [b"here"]


@pytest.mark.parametrize("nodes", [(), ("x", "unknown"), ("x", "failed")])
def test_a_direct_query_is_gossiped_unless_all_its_nodes_are_alive(nodes: tuple[str, ...]) -> None:
    rig = Rig()
    rig.alive("x")
    rig.alive("failed")
    rig.dead("failed")
    send_query(rig, *nodes)
    assert rig.core.stats()["query_queue"] == "1"


def test_direct_queries_take_a_new_time_before_the_old_one_is_full() -> None:
    rig = Rig(slot_limit=4)
    rig.alive("x")
    gossiped = []
    for _ in range(5):
        send_query(rig, "x")
        gossiped.append(rig.core.stats()["query_queue"])
    assert gossiped == ["0", "0", "1", "1", "2"]


def test_an_agent_that_has_restarted_gossips_its_first_direct_query() -> None:
    rig = Rig(found=SnapshotState(query_clock=7))
    rig.alive("x")
    send_query(rig, "x")
    assert rig.core.stats()["query_queue"] == "1"


@pytest.mark.parametrize(("payload", "blames_names"), [(b"", True), (bytes(2000), False)])
def test_a_query_with_too_many_node_names_says_what_to_do(payload: bytes, blames_names: bool) -> None:
    rig = Rig()
    nodes = tuple(f"ip-10-0-0-{number}.eu-west-1.compute.internal" for number in range(30))
    request = QueryRequest("load", payload, nodes, {}, ack=False, relay_factor=0, timeout=1.0)
    rig.core.request(("test", 1, 1), request, rig.now)
    error = rig.answers()[-1].error
    assert error.startswith("query exceeds limit of 1024 bytes")
    assert ("30 node names; select the nodes by a tag" in error) is blames_names
