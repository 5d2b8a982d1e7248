"""The answers and records about retained values."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from serfmp.model.rpc_commands import VALUE
from serfmp.model.values import ValueEntry
from serfmp.wire.msgpack_raw import Decoded

__all__ = ["ValueEntry", "ValueWrite"]


@dataclass(frozen=True, slots=True)
class ValueWrite:
    """The result of `set_value` or `delete_value`."""

    version: int
    missing: tuple[str, ...]
    """Living members with `orchestration` that did not have the write after `wait_s`. Empty without `wait_s`."""


def make_entries(rows: Iterable[tuple[bool, bytes, str, bytes, int, str, str]]) -> tuple[ValueEntry, ...]:
    """Return the entries of an answer."""
    return tuple(
        [
            ValueEntry(key, version, writer, None if deleted else value, digest, by)
            for deleted, digest, key, value, version, writer, by in rows
        ]
    )


def read_entry(record: Decoded) -> ValueEntry:
    """Return the entry in a record after `value-watch`."""
    return make_entries([VALUE.read(record)])[0]
