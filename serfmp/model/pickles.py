"""Lets a result class that has gained fields load the pickles of earlier releases, which applications may cache."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, TypeVar

_Result = TypeVar("_Result")


def loads_older_pickles(result: type[_Result]) -> type[_Result]:
    """Class decorator that fills in defaults for fields missing from older pickles.

    Use it on frozen, slotted dataclasses. These pickle their fields by position, so add new fields last.
    """
    result.__setstate__ = _set_state  # type: ignore[attr-defined]
    return result


def _set_state(self: Any, values: list[object]) -> None:
    self.__init__(**{field.name: value for field, value in zip(fields(self), values, strict=False)})
