"""Failures of handlers as responses to queries."""

from __future__ import annotations

import pytest

from serfmp.detector.effects import Answer, QueryProgress
from serfmp.detector.serf.received_queries import ACK, FAILURES, OUTCOMES
from serfmp.model.requests import FailureRequest, QueryRequest, Request, RespondRequest
from serfmp.wire.messages import User
from serfmp.wire.serf_messages import QueryMessage, QueryResponse, decode_serf
from tests.detector.rig import Rig

ASKER = bytes((127, 0, 0, 9))


def asked_rig(flags: int) -> Rig:
    """Return a core that has received a query with these flags."""
    rig = Rig()
    rig.serf(QueryMessage(1, 7, ASKER, 7946, "asker", (), flags, 0, 10**9, "load", b""))
    rig.take()
    return rig


def responses(rig: Rig) -> list[tuple[int, bytes]]:
    """Return flags and payload of the responses sent to the asker since the last call."""
    found = []
    for (host, _port), messages in rig.sent():
        for message in messages:
            if host == "127.0.0.9" and isinstance(message, User):
                response = decode_serf(message.payload)
                assert isinstance(response, QueryResponse)
                found.append((response.flags, response.payload))
    return found


@pytest.mark.parametrize(("flags", "expected"), [(0, []), (2, []), (FAILURES, [(FAILURES, b"exit status 3")])])
def test_only_an_asker_that_wants_failures_gets_one(flags: int, expected: list[tuple[int, bytes]]) -> None:
    rig = asked_rig(flags)
    rig.core.request(("worker-0", 1, 1), FailureRequest(1, 7, b"exit status 3"), rig.now)
    assert responses(rig) == expected


def test_a_query_can_be_answered_after_a_failure_but_does_not_fail_after_an_answer() -> None:
    rig = asked_rig(FAILURES)
    requests: list[Request] = [
        FailureRequest(1, 7, b"failed"),
        RespondRequest(1, 7, b"fine"),
        FailureRequest(1, 7, b"failed"),
    ]
    for number, request in enumerate(requests):
        rig.core.request(("worker-0", 1, number), request, rig.now)
    assert responses(rig) == [(FAILURES, b"failed"), (0, b"fine")]


def test_no_response_follows_an_outcome() -> None:
    rig = asked_rig(FAILURES | OUTCOMES)
    rig.core.request(("worker-0", 1, 1), FailureRequest(1, 7, b"failed"), rig.now)
    rig.core.request(("rpc", 1, 1), RespondRequest(1, 7, b"fine"), rig.now)
    assert responses(rig) == [(FAILURES | OUTCOMES, b"failed")]


def test_a_long_reason_is_cut_to_the_size_of_a_response_and_a_late_one_is_not_sent() -> None:
    rig = asked_rig(FAILURES)
    rig.core.request(("worker-0", 1, 1), FailureRequest(1, 7, b"x" * 5000), rig.now)
    ((_, reason),) = responses(rig)
    assert 900 < len(reason) < 1024
    rig.pass_time(2.0)
    rig.core.request(("worker-0", 1, 2), FailureRequest(1, 7, b"late"), rig.now)
    assert responses(rig) == []


def test_the_asker_reports_one_failure_of_a_node_and_its_later_response() -> None:
    rig = Rig()
    rig.core.request(("rpc", 1, 1), QueryRequest("load", b"", (), {}, True, 0, 1.0, failures=True), rig.now)
    assert any(isinstance(effect, Answer) and not effect.error for effect in rig.take())
    for flags, payload in (
        (FAILURES, b"failed"),
        (FAILURES, b"again"),
        (0, b"fine"),
        (FAILURES, b"failed"),
        (ACK, b""),
    ):
        rig.answer_query("x", payload, flags)
    progress = [(effect.kind, effect.payload) for effect in rig.take() if isinstance(effect, QueryProgress)]
    assert [found for found in progress if found[0] != "ack"] == [("failure", b"failed"), ("response", b"fine")]
