"""Requests of clients: any division of the bytes, and everything that Serf's decoder accepts."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.io.rpc.request_reader import VALUE_LIMIT, ClientRequest, RequestReader
from serfmp.wire.errors import WireError


def bytes_of(*values: Any) -> bytes:
    return b"".join(msgpack.packb(value) for value in values)


def read(*values: Any) -> ClientRequest | None:
    reader = RequestReader()
    reader.feed(bytes_of(*values))
    return reader.take()


TALK = bytes_of(
    {"Command": "handshake", "Seq": 0},
    {"Version": 1},
    {"Command": "members", "Seq": 1},
    {"Command": "event", "Seq": 2},
    {"Name": "deploy", "Payload": b"\xff" * 300, "Coalesce": True},
    {"Command": "bogus", "Seq": 3},
)


def requests(reader: RequestReader, pieces: list[bytes]) -> list[ClientRequest]:
    found = []
    for piece in pieces:
        reader.feed(piece)
        while (request := reader.take()) is not None:
            found.append(request)
    return found


@given(st.sets(st.integers(1, len(TALK) - 1)))
def test_requests_are_the_same_however_the_bytes_are_split(cuts: set[int]) -> None:
    edges = [0, *sorted(cuts), len(TALK)]
    pieces = [TALK[start:end] for start, end in pairwise(edges)]
    assert requests(RequestReader(), pieces) == requests(RequestReader(), [TALK])


def test_requests_byte_by_byte() -> None:
    reader = RequestReader()
    found = requests(reader, [TALK[at : at + 1] for at in range(len(TALK))])
    assert found == [
        ClientRequest(0, "handshake", {"Version": 1}),
        ClientRequest(1, "members"),
        ClientRequest(
            2, "event", {"Name": "deploy", "Payload": b"\xff" * 300, "Coalesce": True, "By": "", "Wait": 0.0}
        ),
        ClientRequest(3, "bogus"),
    ]
    assert not reader.has_partial


@given(st.binary(max_size=200))
def test_any_bytes_are_requests_or_refused(data: bytes) -> None:
    reader = RequestReader()
    reader.feed(data)
    try:
        while reader.take() is not None:
            pass
    except WireError:
        return


@pytest.mark.long
@given(st.recursive(st.none() | st.booleans() | st.integers(0, 9) | st.text() | st.binary(), st.lists, max_leaves=20))
def test_any_body_is_accepted_or_refused(body: Any) -> None:
    for command in ("handshake", "auth", "event", "join", "members-filtered", "stream", "stop", "query"):
        try:
            request = read({"Command": command, "Seq": 1}, body)
        except WireError:
            continue
        assert request is not None


@pytest.mark.parametrize(
    ("header", "request_"),
    [
        (None, ClientRequest(0, "")),
        ({}, ClientRequest(0, "")),
        ({"command": "members", "seq": 4}, ClientRequest(0, "")),
        ({"Command": "stats", "Seq": None}, ClientRequest(0, "stats")),
        ({"Command": b"stats", "Seq": 2**64 - 1, "More": [1]}, ClientRequest(2**64 - 1, "stats")),
        (["leave", 4], ClientRequest(4, "leave")),
    ],
)
def test_headers(header: Any, request_: ClientRequest) -> None:
    assert read(header) == request_


@pytest.mark.parametrize(
    "header",
    [
        5,
        "members",
        {"Command": 5},
        {"Command": "stats", "Seq": -1},
        {"Command": "stats", "Seq": 1.0},
        {"Command": "stats", "Seq": "1"},
        {"Command": "stats", "Seq": True},
    ],
)
def test_invalid_headers(header: Any) -> None:
    with pytest.raises(WireError):
        read(header)


@pytest.mark.parametrize(
    ("command", "body", "expected"),
    [
        ("event", None, ["", b"", False, "", 0.0]),
        ("event", {"Name": b"n", "Payload": "p", "Coalesce": 1, "Bogus": 1}, ["n", b"p", True, "", 0.0]),
        ("event", ["n", b"p", True], ["n", b"p", True, "", 0.0]),
        ("join", {"Existing": ["a", b"b"]}, [("a", "b"), False]),
        ("join", {"Existing": None, "Replay": True}, [(), True]),
        ("members-filtered", {"Tags": {"a": "b"}}, [{"a": "b"}, "", "", False, False, ""]),
        ("stream", {}, ["", False]),
        ("stop", {"Stop": 9}, [9]),
        ("handshake", {"Version": -1}, [-1]),
        ("monitor", {"LogLevel": b"err"}, ["err"]),
        ("join", {"Existing": ["a", None]}, [("a", ""), False]),
        ("join", {"Existing": {}}, [(), False]),
        ("tags", {"DeleteTags": {"a": "b", "c": None}}, [{}, ("a", "b", "c", "")]),
        ("tags", {"Tags": {"a": None}}, [{"a": ""}, ()]),
        ("event", {"Payload": [104, 105, None]}, ["", b"hi\0", False, "", 0.0]),
        ("event", {"Payload": []}, ["", b"", False, "", 0.0]),
        ("event", {"Payload": {}}, ["", b"", False, "", 0.0]),
    ],
)
def test_bodies(command: str, body: Any, expected: list[Any]) -> None:
    request = read({"Command": command, "Seq": 1}, body)
    assert request is not None
    assert list(request.body.values()) == expected


@pytest.mark.parametrize(
    ("command", "body"),
    [
        ("event", 5),
        ("event", {"Name": 5}),
        ("event", {"Coalesce": "x"}),
        ("event", {"Coalesce": 2}),
        ("join", {"Existing": "a"}),
        ("join", {"Existing": [1]}),
        ("join", {"Existing": {"a": 1}}),
        ("event", {"Payload": [256]}),
        ("event", {"Payload": [-1]}),
        ("event", {"Payload": ["a"]}),
        ("event", {"Payload": [1.0]}),
        ("event", {"Payload": {"a": 1}}),
        ("event", {"Payload": 5}),
        ("members-filtered", {"Tags": ["a"]}),
        ("members-filtered", {"Tags": {"a": 1}}),
        ("handshake", {"Version": 2**40}),
        ("handshake", {"Version": 1.0}),
    ],
)
def test_invalid_bodies(command: str, body: Any) -> None:
    with pytest.raises(WireError):
        read({"Command": command, "Seq": 1}, body)


@pytest.mark.parametrize("stray", [{}, [], {"Name": "x"}])
def test_a_body_after_a_command_without_one_is_skipped(stray: Any) -> None:
    expected = requests(RequestReader(), [TALK])
    with_stray = TALK.replace(header := bytes_of({"Command": "members", "Seq": 1}), header + bytes_of(stray))
    assert requests(RequestReader(), [with_stray]) == expected
    assert requests(RequestReader(), [with_stray[at : at + 1] for at in range(len(with_stray))]) == expected


def test_only_one_body_is_skipped_after_a_command_without_one() -> None:
    twice = requests(RequestReader(), [bytes_of({"Command": "members", "Seq": 1}, {}, {})])
    assert [request.command for request in twice] == ["members", ""]
    after_body = requests(RequestReader(), [bytes_of({"Command": "stream", "Seq": 1}, {}, {})])
    assert [request.command for request in after_body] == ["stream", ""]


def test_a_value_beyond_the_limit_is_refused_before_it_is_complete() -> None:
    reader = RequestReader()
    reader.feed(msgpack.packb(bytes(VALUE_LIMIT - 5)))
    complete, value = reader._take_value()
    assert complete
    assert len(value) == VALUE_LIMIT - 5
    reader.feed(b"\xc6\x7f\xff\xff\xff" + bytes(VALUE_LIMIT))
    with pytest.raises(WireError, match="longer than"):
        reader.take()


def test_deep_nesting_is_refused() -> None:
    reader = RequestReader()
    reader.feed(b"\x91" * 5000)
    with pytest.raises(WireError):
        reader.take()


def test_an_unwanted_request_and_invalid_input_are_left_for_take() -> None:
    reader = RequestReader()
    reader.feed(bytes_of({"Command": "stats", "Seq": 1}, {"Command": "members", "Seq": 2}) + b"\xc1")

    def is_stats(request: ClientRequest) -> bool:
        return request.command == "stats"

    assert [reader.take_if(is_stats) for _ in range(3)] == [ClientRequest(1, "stats"), None, None]
    assert reader.take() == ClientRequest(2, "members")
    assert (reader.take_if(is_stats), reader.is_drained) == (None, False)
    with pytest.raises(WireError):
        reader.take()
