"""Predicts which nodes the filters of `serfmp query` select, and warns about likely mistakes in them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from serfmp.errors import advise_on_node
from serfmp.text.filters import FilterError, find_partial_matches, query_filter
from serfmp.text.plurals import first_few

if TYPE_CHECKING:
    from serfmp.client import Member

VALUES_SHOWN: Final = 5
"""Maximum number of tag values in a warning."""

_STATES: Final = {"alive": "does not match -tag", "failed": "is a failed member", "left": "has left"}


class Targets(NamedTuple):
    """The nodes that a query is meant for."""

    living: set[str]
    """Names of the live members that match all filters."""
    absent: dict[str, str]
    """The nodes given with `-node` that are not in `living`, each with the reason, such as `has left`."""
    warnings: list[str]


def find_targets(members: Sequence[Member], nodes: Sequence[str], tags: Mapping[str, str]) -> Targets:
    """Return the targets of a query with these filters."""
    statuses = {member.name: member.status for member in members}
    selected = [member for member in members if member.status == "alive" and (not nodes or member.name in nodes)]
    for tag, expression in tags.items():
        try:
            matches = query_filter(expression)
        except FilterError:
            warning = f"no node will respond, because this expression is invalid: {tag}={expression}"
            return Targets(set(), dict.fromkeys(nodes, _STATES["alive"]), [warning])
        selected = [member for member in selected if matches(member.tags.get(tag, ""))]
    living = {member.name for member in selected}
    absent = {node: _describe(statuses.get(node)) for node in nodes if node not in living}
    others = statuses.keys() - set(nodes)
    warnings = [
        f"node '{node}' {reason}{'' if node in statuses else advise_on_node(node, others, 'query')}"
        for node, reason in absent.items()
    ]
    if not living:
        warnings.append("no live member matches the filters")
    return Targets(living, absent, [*warnings, *_partial_matches(selected, tags)])


def _describe(status: str | None) -> str:
    return "is unknown to the agent" if status is None else _STATES.get(status, f"is {status}")


def _partial_matches(selected: Sequence[Member], tags: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each `-tag` expression that selects a member by matching only part of the tag's value."""
    for tag, expression in tags.items():
        anchored, others = find_partial_matches(expression, {member.tags.get(tag, "") for member in selected})
        if others:
            shown = first_few([f"'{value}'" for value in others], VALUES_SHOWN)
            yield (
                f"-tag {tag}={expression} also selects {shown}, because it can match part of a value; to match the "
                f"whole value, use -tag '{tag}={anchored}'"
            )
