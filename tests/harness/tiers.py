"""Puts some cases of a test into another tier than the rest. CONTRIBUTING.md explains the tiers."""

from collections.abc import Iterable

import pytest
from hypothesis import settings


def examples(count: int) -> int:
    """Return `max_examples` for a property test that needs `count` in the full run. The profile `quick` has a tenth."""
    return max(1, count * settings().max_examples // 100)


def long(*values: object, id: str | None = None) -> object:
    """Return a case with the mark `long`."""
    return pytest.param(*values, id=id, marks=pytest.mark.long)


def release(*values: object, id: str | None = None) -> object:
    """Return a case with the mark `release`."""
    return pytest.param(*values, id=id, marks=pytest.mark.release)


def soak(*values: object, id: str | None = None) -> object:
    """Return a case with the mark `soak`."""
    return pytest.param(*values, id=id, marks=pytest.mark.soak)


def long_after(count: int, values: Iterable[object]) -> list[object]:
    """Return cases, such as seeds, of which all but the first `count` have the mark `long`."""
    return [one if index < count else long(one) for index, one in enumerate(values)]


def release_except_every(step: int, values: Iterable[object]) -> list[object]:
    """Return cases of which all but one in `step` have the mark `release`."""
    return [release(one) if index % step else one for index, one in enumerate(values)]
