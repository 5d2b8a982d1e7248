"""Sent queries: their responses and their end."""

import pytest

from serfmp.detector.effects import QueryProgress
from serfmp.detector.serf.received_queries import ACK
from serfmp.model.requests import QueryRequest
from tests.detector.rig import STRANGER, Rig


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
