"""Tables in shared memory: what a killed writer leaves, and compaction."""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from serfmp.process import table
from serfmp.process.table import COMPACT_FLOOR, Table, TableFullError

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def descriptor() -> Iterator[int]:
    number = table.create("test")
    yield number
    os.close(number)


def test_a_successor_reads_the_latest_value_of_each_key_in_order(descriptor: int) -> None:
    writer = Table(descriptor)
    writer.write([("a", 1), (("node", "n\udc80me"), ["x", {"k": b"\xff\0"}, None]), (7, False)])
    writer.write([("a", 2), (7, None), ("b", "")])
    expected = [("a", 2), (("node", "n\udc80me"), ("x", {"k": b"\xff\0"}, None)), ("b", "")]
    assert list(Table(descriptor).items()) == expected
    writer.compact()
    assert list(Table(descriptor).items()) == expected


@given(
    steps=st.lists(
        st.one_of(
            st.lists(st.tuples(st.integers(0, 5), st.none() | st.integers(0, 9))),
            st.sampled_from(["compact", "step", "restart"]),
        )
    )
)
def test_a_table_behaves_like_a_dict_during_compactions(steps: list[list[tuple[int, int | None]] | str]) -> None:
    descriptor = table.create("test")
    expected: dict[int, int] = {}
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(table, "ROWS_PER_STEP", 1)
            patch.setattr(table, "COMPACT_FLOOR", 50)
            writer = Table(descriptor)
            for step in steps:
                match step:
                    case "compact":
                        writer.compact()
                    case "step":
                        writer.compact_some()
                    case "restart":
                        writer = Table(descriptor)
                    case [*changes]:
                        writer.write(changes)
                        for key, value in changes:
                            expected.pop(key, None) if value is None else expected.update({key: value})
                assert dict(Table(descriptor).items()) == expected
    finally:
        os.close(descriptor)


def test_outdated_records_are_removed_and_their_memory_is_freed(descriptor: int) -> None:
    writer = Table(descriptor)
    for number in range(10_000):
        writer.write([("key", number), ("data", b"x" * 1000)])
        writer.compact_some()
    assert writer.size < 2 * COMPACT_FLOOR
    assert os.fstat(descriptor).st_blocks * 512 < 1_000_000
    assert dict(Table(descriptor).items()) == {"key": 9_999, "data": b"x" * 1000}


def test_writers_that_are_killed_often_do_not_prevent_compaction(descriptor: int) -> None:
    for _ in range(1000):
        writer = Table(descriptor)
        writer.write([("key", b"x" * 1000)])
        writer.compact_some()
    assert Table(descriptor).size < 2 * COMPACT_FLOOR


def test_a_full_bank_is_compacted_and_records_that_do_not_fit_change_nothing(descriptor: int) -> None:
    writer = Table(descriptor)
    large = b"x" * (8 * 1024 * 1024)
    for _ in range(30):
        writer.write([("large", large)])
    with pytest.raises(TableFullError):
        writer.write([(number, large) for number in range(12)])
    writer.write([("large", None), ("small", 1)])
    assert dict(Table(descriptor).items()) == {"small": 1}


def test_an_erased_table_is_empty(descriptor: int) -> None:
    Table(descriptor).write([("key", 1)])
    table.erase(descriptor)
    assert not list(Table(descriptor).items())


@pytest.mark.integration
@pytest.mark.parametrize("round_number", range(5))
def test_a_killed_writer_leaves_each_write_completely_or_not_at_all(descriptor: int, round_number: int) -> None:
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        child = Table(descriptor)
        for number in range(10_000_000):
            data = bytes([number % 256]) * (number % 700)
            child.write([("first", number), (number % 100, data), ("last", number)])
            child.compact_some()
            os.write(writer, b"." if number % 50 == 0 else b"")
    for _ in range(3 + 40 * round_number):
        os.read(reader, 1)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    os.close(reader)
    os.close(writer)
    found = dict(Table(descriptor).items())
    number = found["last"]
    assert found["first"] == number >= 50 * (2 + 40 * round_number)
    for earlier in range(number - 99, number + 1):
        assert found[earlier % 100] == bytes([earlier % 256]) * (earlier % 700)
