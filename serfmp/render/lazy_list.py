"""Lets templates treat the generators returned by Jinja filters as lists."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import count, islice
from typing import Any


class LazyList(Sequence[Any]):
    """A list that takes items from a generator only as they are needed.

    For example, `members | selectattr('tags.role', 'eq', 'db') | first` stops at the first match. Evaluating every
    member would raise if any lacked the tag.
    """

    __hash__ = None  # type: ignore[assignment]  # like a list

    def __init__(self, generator: Iterator[object]) -> None:
        self._generator = generator
        self._items: list[object] = []

    def _has_item(self, index: int) -> bool:
        if index >= len(self._items):
            self._items.extend(islice(self._generator, index + 1 - len(self._items)))
        return index < len(self._items)

    def to_list(self) -> list[object]:
        """Exhaust the generator and return the underlying list, not a copy."""
        self._items.extend(self._generator)
        return self._items

    def __iter__(self) -> Iterator[object]:
        for index in count():
            if not self._has_item(index):
                return
            yield self._items[index]

    def __bool__(self) -> bool:
        return self._has_item(0)

    def __len__(self) -> int:
        return len(self.to_list())

    def __getitem__(self, index: int | slice) -> Any:
        return self.to_list()[index]

    def __eq__(self, other: object) -> bool:
        return self.to_list() == other

    def __add__(self, other: Iterable[object]) -> list[object]:
        return [*self, *other]

    def __radd__(self, other: list[object]) -> list[object]:
        return other + self.to_list()

    def __repr__(self) -> str:
        return repr(self.to_list())
