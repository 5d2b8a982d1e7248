"""Arguments and errors of the client as Python programs use them."""

from __future__ import annotations

import pickle

import pytest

import serfmp.client
from serfmp.client import AgentError, BusMessage, BusMonitor, Client, JoinError, KeyResult, KeysError

DEADLINE_S = 60.0


def test_one_string_counts_as_one_item(launch) -> None:
    one, two = launch.serfmp("one", tags={"dc": "1", "d": "2"}), launch.serfmp("two")
    with Client(str(one.options.rpc)) as client:
        client.tags(delete="dc")
        assert client.members()[0].tags == {"d": "2"}
        answer = client.query("q", nodes="one", ack=True).next_answer(DEADLINE_S)
        assert answer is not None
        assert answer.node == "one"
        assert client.join(str(two.bind)) == 1


def test_a_huge_payload_is_an_error_that_keeps_the_connection(launch) -> None:
    with Client(str(launch.serfmp("one").options.rpc)) as client:
        for send in (client.event, client.query):
            with pytest.raises(AgentError, match="2000000 bytes exceeds the limit"):
                send("big", bytes(2_000_000))
        assert client.members()


@pytest.mark.parametrize("name", [name for name in serfmp.client.__all__ if name.endswith("Error")])
def test_every_error_can_be_pickled(name: str) -> None:
    kind = getattr(serfmp.client, name)
    more: dict[type, list[object]] = {JoinError: [2], KeysError: [KeyResult({"web1": "no"}, {}, 2, 1, 1)]}
    error = kind("it failed", *more.get(kind, []))
    error.add_note("while deploying")
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (kind, "it failed", vars(error))


@pytest.mark.parametrize(
    ("topics", "expected"),
    [
        ("user.app", ["user.app", "user.apple", "user.app.a"]),
        (["user.app.", "user.b"], ["user.b", "user.b", "user.app.a"]),
        (["us"], ["user.b", "user.app", "user.b", "user.apple", "user.app.a"]),
        (["bus.beat"], ["bus.beat", "bus.beat"]),
    ],
)
def test_a_monitor_returns_the_messages_of_any_prefix_without_gaps(launch, topics, expected) -> None:
    with Client(str(launch.serfmp("one").options.rpc)) as client, BusMonitor(*client.bus(), topics) as monitor:
        for name in ("b", "app", "b", "apple", "app.a"):
            client.event(name, coalesce=False)
        items = [monitor.next(DEADLINE_S) for _ in expected]
    assert [item.topic if isinstance(item, BusMessage) else item for item in items] == expected


def test_every_public_name_can_be_imported() -> None:
    import serfmp.client

    assert [name for name in serfmp.client.__all__ if not hasattr(serfmp.client, name)] == []
