"""Validation errors in an object from a file or request. All are reported together, each with the path of its key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from serfmp.errors import CausedError, RootCause, UserError, find_root_cause


class Fault(NamedTuple):
    """One validation error, and the path of the key that caused it."""

    path: str
    """The path of the key, such as `checks[1].port`. Empty for the object as a whole."""
    text: str
    root_cause: RootCause = RootCause.NONE

    def __str__(self) -> str:
        return f"{self.path}: {self.text}" if self.path else self.text


class FaultsError(CausedError):
    """An object failed validation. The message has one line per fault."""

    def __init__(self, faults: Iterable[Fault]) -> None:
        self.faults = list(faults)
        super().__init__("\n".join(map(str, self.faults)))
        for fault in self.faults:
            self.root_cause |= fault.root_cause


def faults_of(error: UserError, place: str = "") -> list[Fault]:
    """Return the faults in an error, with their paths prefixed by `place`."""
    if not isinstance(error, FaultsError):
        return [Fault(place, line, find_root_cause(error)) for line in str(error).split("\n")]
    return [fault._replace(path=_join(place, fault.path)) for fault in error.faults]


@contextmanager
def at(place: str, faults: list[Fault] | None = None) -> Iterator[None]:
    """Catch validation errors in the block, and prepend `place` to their key paths.

    Re-raise them, or append them to `faults` if given.
    """
    try:
        yield
    except UserError as error:
        if faults is None:
            raise FaultsError(faults_of(error, place)) from None
        faults += faults_of(error, place)


def _join(outer: str, inner: str) -> str:
    return f"{outer}.{inner}" if outer and inner and not inner.startswith("[") else outer + inner
