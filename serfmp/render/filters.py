"""Members and services as templates see them, and the filters that select, order and name them."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from typing import Any, Final, TypeVar

import msgspec

from serfmp.errors import UserError, suggestion
from serfmp.render.escapes import haproxy_name, is_ip
from serfmp.services.instances import NAME_RULE, ServiceState, is_service_name, read_instances
from serfmp.text.labels import second_label, zone_label

STATUSES: Final = ("alive", "leaving", "left", "failed", "none")

RoundTrip = Callable[[str], float | None]
"""Returns the estimated round trip to a member in seconds, or None."""

warn_of_status: Final[ContextVar[Callable[[str], None]]] = ContextVar("warn_of_status")
"""Called when the template that is being rendered compares a status with an unknown word."""

_Value = TypeVar("_Value")


class EntryMap(dict[str, _Value]):
    """A map whose keys come from the network: `map.NAME` is always an entry, and only `map.NAME()` a method."""


class TextMap(EntryMap[str]):
    """Tags, retained values or environment variables. Templates cannot change them."""


def _describe_unknown_status(text: str) -> str:
    return f"unknown status '{text}'{suggestion(text, STATUSES)}; known are {', '.join(STATUSES[:-1])}"


def require_status(text: str) -> None:
    """Raise `UserError` unless this is a status: a typo must not look like "no such members"."""
    if text not in STATUSES:
        raise UserError(_describe_unknown_status(text))


class StatusText(str):
    """The status of a member. Comparing it with another word only warns: `not in ['failed', 'dead']` is harmless."""

    __slots__ = ()
    __hash__ = str.__hash__

    def _check(self, word: str) -> None:
        if word not in STATUSES and (warn := warn_of_status.get(None)):
            warn(_describe_unknown_status(word))

    def __eq__(self, other: object) -> bool:
        if type(other) is str and other:
            self._check(other)
        return str.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other


class StateText(StatusText):
    """The state of an instance. Comparing it with an unknown state is an error."""

    __slots__ = ()

    def _check(self, word: str) -> None:
        states = [str(state) for state in ServiceState]
        if word not in states:
            raise UserError(f"unknown state '{word}'{suggestion(word, states)}; known are {', '.join(states)}")


class Node(msgspec.Struct, frozen=True):
    """A member."""

    name: str
    address: str
    port: int
    """Port of the agent, not of a service."""
    status: str
    tags: TextMap


class ServiceNode(Node, frozen=True):
    """An instance of a service: its member, with the port of the service. All filters for members accept it."""

    service: str
    state: str
    node: str
    """The same as `name`, as in the JSON of `serfmp services`."""


class ServiceMap(EntryMap[list[ServiceNode]]):
    """Instances by service. A service that no member offers has none, so that its last instance can leave a file."""

    def __missing__(self, name: str) -> list[ServiceNode]:
        if not is_service_name(str(name)):
            raise UserError(f"'{name}' is not the name of a service, which has {NAME_RULE}")
        return []

    def get(self, name: str, default: Any = None) -> Any:
        """Return the instances of a service. Without any, return the default or an empty list, but never None."""
        return self[name] if name in self or default is None else default


def find_services(nodes: Iterable[Node]) -> ServiceMap:
    """Return the instances that these members offer, with the services in the order of their names.

    A later row of a member replaces its instances of the same services.
    """
    found: dict[str, dict[str, ServiceNode]] = {}
    for node in nodes:
        instances = read_instances(node.name, node.address, str.__str__(node.status), node.tags)
        for it in instances if instances and is_ip(node.address) else ():
            state = StateText(it.state.value)
            instance = ServiceNode(node.name, node.address, it.port, node.status, node.tags, it.service, state, it.node)
            found.setdefault(it.service, {})[it.node] = instance
    return ServiceMap({name: [found[name][node] for node in sorted(found[name])] for name in sorted(found)})


def passing(instances: Iterable[object]) -> list[ServiceNode]:
    """Return the instances that can be used."""
    found = []
    for instance in instances:
        if not isinstance(instance, ServiceNode):
            raise UserError("passing needs the instances of one service, as in services.web | passing")
        if str.__eq__(instance.state, ServiceState.PASSING):
            found.append(instance)
    return found


def from_json(text: object) -> object:
    """Return the value that a JSON text stands for."""
    try:
        return json.loads(str(text).removeprefix("\ufeff"), object_hook=EntryMap)  # editors on Windows write the mark
    except ValueError as error:
        raise UserError(f"from_json: the text is not JSON: {error}") from None


def alive(nodes: Iterable[Node]) -> list[Node]:
    """Return the members that are alive."""
    return where(nodes, status="alive")


def where(nodes: Iterable[Node], tag: str | Iterable[str] | Mapping[str, object] = "", status: str = "") -> list[Node]:
    """Return the members with this status and all these tags: `role=web`, `role` with any value, a list, or a map."""
    if isinstance(tag, Mapping):
        wanted = [(key, None if value is None else str(value)) for key, value in tag.items()]
    else:
        parts = [text.partition("=") for text in ([tag] if isinstance(tag, str) else tag)]
        wanted = [(key, value if equals else None) for key, equals, value in parts if key]
    if status:
        require_status(status)
    return [
        node
        for node in nodes
        if (not status or str.__eq__(node.status, status))
        and all(key in node.tags and value in {None, node.tags[key]} for key, value in wanted)
    ]


def group_by_tag(nodes: Iterable[Node], tag: str) -> list[tuple[str, list[Node]]]:
    """Return each value of a tag with its members, by value. Members without the tag are under the empty value."""
    groups: dict[str, list[Node]] = {}
    for node in nodes:
        groups.setdefault(node.tags.get(tag, ""), []).append(node)
    return sorted(groups.items())


def by_rtt(nodes: Iterable[Node], round_trip_s: RoundTrip) -> list[Node]:
    """Return the members with the nearest first, and those at an unknown distance last.

    Distances are compared in whole milliseconds, then members by name, so that noise does not change a file.
    """

    def distance(node: Node) -> tuple[bool, int, str]:
        seconds = round_trip_s(node.name)
        return seconds is None, round(1000 * (seconds or 0.0)), node.name

    return sorted(nodes, key=distance)


def labeled(nodes: Iterable[Node], kind: str, taken: Iterable[str] = ()) -> list[tuple[str, Node]]:
    """Return each member with a `haproxy_name` or `zone_label` that no other one has, and that is not `taken`.

    A member whose name needs no change keeps it. Others get a digest if their label is in use.
    """
    escape = {"haproxy_name": haproxy_name, "zone_label": zone_label}.get(kind)
    if escape is None:
        raise UserError(f"labeled needs 'haproxy_name' or 'zone_label', not {kind!r}")
    pairs = [(escape(node.name), node) for node in nodes]
    used, labels = {taken} if isinstance(taken, str) else set(taken), {}
    for plain, node in sorted(pairs, key=lambda pair: pair[0] != pair[1].name):
        label = plain
        while label in used:
            label = second_label(node.name, label)
        used.add(label)
        labels[node.name] = label
    return [(labels[node.name], node) for _, node in pairs]


FILTERS: Final[Mapping[str, Callable[..., object]]] = {
    "alive": alive,
    "from_json": from_json,
    "group_by_tag": group_by_tag,
    "labeled": labeled,
    "passing": passing,
    "where": where,
}
"""The filters by their names in templates, except `by_rtt`, which needs an agent."""
