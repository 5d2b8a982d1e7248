"""Finds the handler that continues another handler's queue after a reload or a restart. No I/O.

An edit changes the identity of an unnamed handler, and so does naming or renaming a handler. Its *successor* is the
only new handler that looks like it. If several do, it has none: a guess could give its events to the wrong script.
"""

from __future__ import annotations

from collections import Counter
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

    from serfmp.model.handler_specs import HandlerSpec


class Traits(NamedTuple):
    """What a handler is recognized by. It is stored on the disk, so it has no command line."""

    identity: str
    title: str
    filters: str

    @classmethod
    def of(cls, spec: HandlerSpec) -> Traits:
        """Describe a handler."""
        # The number of a lookalike depends on the order of the configuration, which an edit may change.
        title = spec.public_title.removesuffix(f" #{spec.lookalike + 1}") if spec.lookalike else spec.public_title
        return cls(spec.identity, title, ",".join(sorted(map(str, spec.patterns))))


_LIKENESSES: Final = (
    attrgetter("identity"),
    attrgetter("title", "filters"),
    attrgetter("title"),
    attrgetter("filters"),
)
"""The ways to compare handlers, the most reliable first."""


def find_successors(former: Iterable[Traits], specs: Iterable[HandlerSpec]) -> dict[str, HandlerSpec]:
    """Map the identities of `former` handlers to their successors in `specs`. An unchanged handler succeeds itself."""
    successors: dict[str, HandlerSpec] = {}
    old, new = set(former), {Traits.of(spec): spec for spec in specs}
    for likeness in _LIKENESSES:
        old_counts, new_counts = Counter(map(likeness, old)), Counter(map(likeness, new))
        unique = {likeness(one): one for one in new if old_counts[likeness(one)] == new_counts[likeness(one)] == 1}
        for one in [one for one in old if likeness(one) in unique]:
            old.remove(one)
            successors[one.identity] = new.pop(unique[likeness(one)])
    return successors


def find_predecessors(former: Iterable[HandlerSpec], specs: Iterable[HandlerSpec]) -> dict[str, str]:
    """Map the identities of `specs` to those of the `former` handlers that they succeed."""
    return {spec.identity: old for old, spec in find_successors(map(Traits.of, former), specs).items()}
