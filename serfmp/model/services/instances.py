"""Reads service instances from a member's tags and service record.

The tag `svc.web=8080` advertises a usable instance of the service `web` on port 8080. Any suffix marks the instance as
unusable: serfmp writes `8080:down`, or `8080:out` for an individually drained service. The separate `drain` tag only
explains why such an instance is down. This way, `serf members -tag` and serfmp agree on which instances are usable.

Any member can set any tag. A tag with an invalid name or port is ignored, and `invalid_tags` says why.

A tag holds only a name and a port. Instances that need other fields, such as an address or metadata, are described in
the member's service record (`serfmp.model.services.records`).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from serfmp.errors import UserError
from serfmp.model.definitions import MAINTENANCE_PREFIX, RECORD_TAG, ServiceDefinition, Verdict
from serfmp.model.members import Member
from serfmp.model.services import definition_rules
from serfmp.model.services.record_versions import hash_record
from serfmp.model.services.records import (
    InstanceCheck,
    RecordedInstance,
    encode_texts,
    has_text,
    read_entry,
    split_entries,
)
from serfmp.wire.address import to_text

TAG_PREFIX: Final = "svc."
DOWN_SUFFIX: Final = ":down"
DRAINED_SUFFIX: Final = ":out"
"""Tag suffix of an individually drained instance. Must fit into the tag space reserved for `DOWN_SUFFIX`."""
DRAIN_TAG: Final = "drain"
LAST_KNOWN_STATUS: Final = "kept"
"""The member status that RPC reports for a lost member whose last known instances are still served."""
OFFERING_STATUSES: Final = frozenset({"alive", "failed", LAST_KNOWN_STATUS})
"""The statuses in which a member has instances."""
NAME_RULE: Final = "1 to 63 lower-case letters, digits and hyphens, with no hyphen at either end"
"""The rule of `is_service_name`, for error messages."""

_NAME: Final = r"(?!-)[a-z0-9-]{1,63}(?<!-)"
_ENCODED_PREFIX: Final = TAG_PREFIX.encode()
ENCODED_RECORD_TAG: Final = RECORD_TAG.encode()
_DIGITS: Final = "0123456789"
_SEARCHED_SERVICES: Final = 8
"""Maximum number of services for which searching a record is cheaper than decoding it."""


class ServiceState(StrEnum):
    """State of an instance. Only usable instances are in DNS answers."""

    PASSING = "passing"
    FAILING = "failing"
    DRAINING = "draining"
    UNREACHABLE = "unreachable"
    """The member that hosts the instance has failed, so the health of the instance is unknown."""
    WARNING = "warning"
    """At least one of the instance's health checks reports a warning, and none is critical."""

    @property
    def is_usable(self) -> bool:
        """Whether clients should send requests to the instance."""
        return self is ServiceState.PASSING or self is ServiceState.WARNING


class Instance(msgspec.Struct, frozen=True, gc=False):
    """One instance of a service. IDs distinguish instances on the same member."""

    service: str
    """The service name, in lower case."""
    node: str
    address: str
    """IP address of the member, unless the instance has an address of its own, which can be a host name."""
    port: int
    state: ServiceState
    id: str = ""
    """The instance ID, unique on its node. It defaults to the service name."""
    name: str = ""
    """The service name with its original capitalization. Defaults to the `service` field."""
    tags: tuple[str, ...] = ()
    meta: dict[str, str] = {}
    weights: tuple[int, int] = (1, 1)
    """Load balancing weights for the passing and warning states."""
    checks: tuple[InstanceCheck, ...] = ()
    """The instance's checks; empty if it is advertised only in a node tag."""
    has_own_address: bool = False
    tagged_addresses: dict[str, tuple[str, int]] = {}
    is_recorded: bool = False
    """Whether the instance comes from its member's service record, rather than only from a node tag."""

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "id", self.id or self.service)
        msgspec.structs.force_setattr(self, "name", self.name or self.service)

    def __hash__(self) -> int:
        # Programs keep instances in sets, and a dictionary has no hash.
        return hash(self.key)

    @property
    def key(self) -> tuple[str, str, str]:
        """Service, node and ID: the instance's cluster-wide identity and sort key."""
        return self.service, self.node, self.id


def instance_map(instance: Instance) -> dict[str, Any]:
    """Return an instance's main fields as a map for JSON output."""
    passing_weight, warning_weight = instance.weights
    return {
        "service": instance.service,
        "node": instance.node,
        "address": instance.address,
        "port": instance.port,
        "state": instance.state.value,
        "id": instance.id,
        "tags": list(instance.tags),
        "meta": dict(instance.meta),
        "weights": {"passing": passing_weight, "warning": warning_weight},
    }


def service_key(name: str) -> str:
    """Return `Instance.service` for a user-supplied name, by lowercasing it. Raise `UserError` if it is invalid."""
    if not definition_rules.is_offered_name(name):
        raise UserError(f"invalid service name {name!r}: a name must be {definition_rules.NAME_RULE}")
    return name.lower()


def may_offer(encoded_tags: bytes) -> bool:
    """Return whether encoded tags may advertise a service, without decoding them. False positives are possible."""
    return _ENCODED_PREFIX in encoded_tags or ENCODED_RECORD_TAG in encoded_tags


def is_service_name(name: str) -> bool:
    """Return whether a name is one lower-case DNS label."""
    return re.fullmatch(_NAME, name) is not None


def service_tag(name: str, port: int, *, is_up: bool) -> tuple[str, str]:
    """Return key and value of the tag that announces a service."""
    return TAG_PREFIX + name, f"{port}{'' if is_up else DOWN_SUFFIX}"


def read_instances(
    node: str, address: str, status: str, tags: Mapping[str, str], record: bytes = b"", only: Collection[str] = ()
) -> list[Instance]:
    """Return the instances of a member, sorted by service and ID. With `only`, return just those services.

    `status` is the label, such as `alive`. A member that is leaving or has left offers no service.
    """
    if status not in OFFERING_STATUSES:
        return []
    found = _read_tags(node, address, status, tags)
    if record:
        # Trust the drain tag, because the record that shows the drain may arrive late, or never.
        owner = Owner(node, address, status, DRAIN_TAG in tags)
        is_few = 0 < len(only) <= _SEARCHED_SERVICES
        recorded, described = _search_record(owner, record, only) if is_few else _read_whole_record(owner, record)
        undescribed = [instance for instance in found if instance.service not in described]
        found = sorted([*undescribed, *recorded], key=attrgetter("key")) if undescribed else list(recorded)
    return [instance for instance in found if instance.service in only] if only else found


class Owner(NamedTuple):
    """The cluster member that hosts a service instance."""

    node: str
    address: str
    status: str
    is_drained: bool


# A change of one instance brings the whole record again, and several readers compare it with the last one.
@lru_cache(maxsize=2)
def _read_whole_record(owner: Owner, record: bytes) -> tuple[list[Instance], set[str]]:
    """Decode a member's service instances. The result is cached, so do not mutate it.

    Also return the service names whose `svc.NAME` node tags are now redundant.
    """
    entries, read = split_entries(record).items(), _last_entries(owner)
    for gone in set(read).difference(entries):
        read.pop(gone, None)
    found = []
    for id, entry in entries:
        decoded = read[id, entry] = read.get((id, entry)) or read_instance(owner, id, entry)
        found.append(decoded)
    return _collect(found)


def _search_record(owner: Owner, record: bytes, services: Collection[str]) -> tuple[list[Instance], set[str]]:
    """Like `_read_whole_record`, but skip the entries that have none of `services` as their name or ID."""
    texts, entries = encode_texts(services), split_entries(record).items()
    return _collect(read_instance(owner, id, entry) for id, entry in entries if has_text(entry, texts))


def _collect(decoded: Iterable[tuple[Instance | None, bool]]) -> tuple[list[Instance], set[str]]:
    instances, described = [], set[str]()
    for instance, has_tag in decoded:
        if instance is not None:
            instances.append(instance)
            described.update((instance.id, instance.service) if has_tag else (instance.id,))
    return sorted(instances, key=attrgetter("service", "id")), described


def read_instance(owner: Owner, id: str, entry: bytes) -> tuple[Instance | None, bool]:
    """Decode an entry of a record. Return its instance, or None if it is invalid, and whether it has a `svc.` tag."""
    recorded = read_entry(id, entry)
    if recorded is None:
        return None, False
    if owner.is_drained:
        recorded = msgspec.structs.replace(recorded, is_drained=True)
    return read_recorded(owner.node, owner.address, owner.status, recorded), recorded.has_tag


@lru_cache(maxsize=2)
def _last_entries(_owner: Owner) -> dict[tuple[str, bytes], tuple[Instance | None, bool]]:
    """Return a member's mutable cache of decoded service instances, keyed by `(ID, encoded bytes)`."""
    return {}


def read_recorded(node: str, address: str, status: str, recorded: RecordedInstance) -> Instance:
    """Convert an entry of a member's service record to an `Instance`."""
    definition, verdicts = recorded.definition, {check.verdict for check in recorded.checks}
    if status == "failed":
        state = ServiceState.UNREACHABLE
    elif recorded.is_drained or any(check.id.startswith(MAINTENANCE_PREFIX) for check in recorded.checks):
        state = ServiceState.DRAINING
    elif Verdict.CRITICAL in verdicts:
        state = ServiceState.FAILING
    else:
        state = ServiceState.WARNING if Verdict.WARNING in verdicts else ServiceState.PASSING
    name, port = definition.name, definition.port
    if recorded.has_tag and is_service_name(name) and definition == ServiceDefinition(name, name, port):
        # The entry exists only during a warning. Clients must go on finding the instance by the tags of its node.
        return Instance(name, node, address, port, state)
    return Instance(
        service=definition.name.lower(),
        node=node,
        address=definition.address or address,
        port=definition.port,
        state=state,
        id=definition.id,
        name=definition.name,
        tags=definition.tags,
        meta=definition.meta,
        weights=definition.weights,
        checks=recorded.checks,
        has_own_address=bool(definition.address),
        tagged_addresses=definition.tagged_addresses,
        is_recorded=True,
    )


def _read_tags(node: str, address: str, status: str, tags: Mapping[str, str]) -> list[Instance]:
    instances = []
    for key in sorted(key for key in tags if key.startswith(TAG_PREFIX)):
        name = key.removeprefix(TAG_PREFIX)
        port, suffix = _split_port(tags[key])
        if not port or not is_service_name(name):
            continue
        if status == "failed":
            state = ServiceState.UNREACHABLE
        elif not suffix:
            state = ServiceState.PASSING
        elif DRAIN_TAG in tags or suffix == DRAINED_SUFFIX:
            state = ServiceState.DRAINING
        else:
            state = ServiceState.FAILING
        instances.append(Instance(name, node, address, port, state))
    return instances


def instances_of(member: Member, only: Collection[str] = ()) -> list[Instance]:
    """Return the service instances that a member advertises. With `only`, return just those services."""
    return read_instances(member.name, to_text(member.address), member.status.label, member.tags, member.record, only)


def lacks_record(tags: Mapping[str, str], record: bytes) -> bool:
    """Return whether the service record does not match the hash in the member's tags, and so may be outdated."""
    if not record or RECORD_TAG not in tags:
        return bool(tags.get(RECORD_TAG))
    return hash_record(record) != tags[RECORD_TAG]


def states_by_service(instances: Iterable[Instance]) -> dict[str, list[ServiceState]]:
    """Return the states of the instances of each service."""
    states: dict[str, list[ServiceState]] = {}
    for instance in instances:
        states.setdefault(instance.service, []).append(instance.state)
    return states


def invalid_tags(tags: Mapping[str, str]) -> dict[str, str]:
    """Return the keys of the `svc.` tags that `read_instances` ignores, each with the reason."""
    reasons = {}
    for key, value in tags.items():
        if not key.startswith(TAG_PREFIX):
            continue
        if not is_service_name(key.removeprefix(TAG_PREFIX)):
            reasons[key] = f"a service name must be {NAME_RULE}"
        elif not _split_port(value)[0]:
            reasons[key] = f"{value!r} does not begin with a port from 1 to 65535"
    return reasons


def ordinary_tags(tags: Mapping[str, str]) -> dict[str, str]:
    """Return `tags` without the `svc.*`, `svc-record` and `drain` tags."""
    return {
        key: value
        for key, value in tags.items()
        if not key.startswith(TAG_PREFIX) and key not in {DRAIN_TAG, RECORD_TAG}
    }


def _split_port(value: str) -> tuple[int, str]:
    """Split a tag value such as `8080:down` into `(8080, ":down")`. An invalid port becomes 0."""
    suffix = value.lstrip(_DIGITS)
    digits = value[: len(value) - len(suffix)]
    port = int(digits) if 0 < len(digits) <= 5 else 0
    return port if port <= 65535 else 0, suffix
