"""Frames survive the bus unchanged, and nothing else is accepted."""

from __future__ import annotations

import types
import typing
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from serfmp.detector import plain
from serfmp.errors import InternalError
from serfmp.model.questions import ReloadConfig, Reloaded
from serfmp.model.requests import Request
from serfmp.process import frame_codec, frames
from serfmp.process.packing import pack
from serfmp.wire.errors import StreamFault

text = st.text(st.characters(codec="utf-8"), max_size=8) | st.just("n\udcff")
LEAVES = {
    str: text,
    int: st.integers(0, 2**63 - 1),
    float: st.floats(allow_nan=False),
    bytes: st.binary(max_size=8),
    bool: st.booleans(),
    type(None): st.none(),
    Any: text,
}


def values_of(kind):
    """Return a strategy for the values of a type. All texts may contain bytes that are not UTF-8."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if kind in LEAVES:
        return LEAVES[kind]
    if origin in {typing.Union, types.UnionType}:
        return st.one_of(*map(values_of, arguments))
    if origin is tuple and arguments[-1] is not ...:
        return st.tuples(*map(values_of, arguments))
    if origin in {list, tuple, Sequence}:
        return st.lists(values_of(arguments[0]), max_size=2).map(tuple if origin is tuple else list)
    if origin in {dict, Mapping}:
        return st.dictionaries(*map(values_of, arguments), max_size=2)
    if issubclass(kind, Enum):
        return st.sampled_from(kind)
    hints = typing.get_type_hints(kind)
    return st.builds(kind, **{name: values_of(hints[name]) for name in kind.__match_args__})


def descendants(cls):
    return [found for child in cls.__subclasses__() for found in (child, *descendants(child))]


@pytest.mark.parametrize("cls", descendants(frames.Frame), ids=lambda cls: cls.__name__)
@settings(max_examples=20)
@given(data=st.data())
def test_a_frame_arrives_with_the_types_of_its_fields(cls, data) -> None:
    frame = data.draw(values_of(cls))
    assert repr(frame_codec.decode(frame_codec.encode(frame))) == repr(frame)


@pytest.mark.parametrize("buffer", [bytearray, memoryview])
@pytest.mark.parametrize("error", ["", "n\udcff"])
def test_any_buffer_arrives_as_bytes_beside_an_enum(buffer, error) -> None:
    arrived = frame_codec.decode(frame_codec.encode(frames.StreamResult(1, buffer(b"x"), error, StreamFault.REFUSED)))
    assert repr(arrived) == repr(frames.StreamResult(1, b"x", error, StreamFault.REFUSED))


def test_whole_numbers_in_a_report_stay_whole() -> None:
    assert repr(frame_codec.decode(frame_codec.encode(frames.Report("rpc", {}, {"a": 3}, {}, []))).gauges) == "{'a': 3}"


@given(st.integers(0, 2**32 - 1), st.integers(0, 2**32 - 1), st.integers(0, 2**64 - 1))
def test_the_envelope_contains_generations_and_sequence(sender: int, receiver: int, sequence: int) -> None:
    message = frame_codec.add_envelope(frame_codec.encode(frames.Fence(7)), sender, receiver, sequence)
    assert frame_codec.decode_with_envelope(message) == (
        frame_codec.Envelope(sender, receiver, sequence),
        frames.Fence(7),
    )


@pytest.mark.parametrize("body", [b"", b"\xc1", pack([999]), pack([2, "more", "fields"])[:-1], pack(7), pack([0, 1])])
def test_invalid_bytes_raise_an_internal_error(body: bytes) -> None:
    with pytest.raises(InternalError, match="cannot decode"):
        frame_codec.decode_with_envelope(frame_codec.add_envelope(body, 1, 1))


@given(values_of(Request))
def test_requests_to_the_core_survive_the_bus(request_: Request) -> None:
    assert (
        plain.from_plain(frame_codec.decode(frame_codec.encode(frames.QuestionFrame(1, "", request_))).body) == request_
    )


def test_an_answer_arrives_with_the_type_that_its_question_declares() -> None:
    response = frame_codec.decode(frame_codec.encode(frames.AnswerFrame(1, Reloaded(True, ["x"]), "")))
    assert ReloadConfig().read_answer(response.value).lines == ["x"]
