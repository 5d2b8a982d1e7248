"""Answers get the type that their question declares."""

import msgspec
import pytest

from serfmp.model.questions import Question, ReloadConfig, Reloaded


class Part(msgspec.Struct):
    data: bytes


class ListParts(Question[list[Part]], frozen=True):
    pass


def test_a_plain_answer_becomes_the_declared_type():
    assert ListParts().read_answer([{"data": b"\xff"}]) == [Part(b"\xff")]
    assert isinstance(ReloadConfig().read_answer([True, ["line"]]), Reloaded)


def test_no_answer_stays_none_and_one_of_another_type_is_an_error():
    assert ListParts().read_answer(None) is None
    with pytest.raises(msgspec.ValidationError):
        ListParts().read_answer([{"data": 1}])
