"""Derives the tags that an agent owns and the operator cannot change: `svc.NAME`, `drain` and `serfmp`.

Room for them is reserved as if every service were down and the node drained. So a change of state cannot fail.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from serfmp.errors import UserError
from serfmp.model.owned_tags import ORCHESTRATION_TAG, ORCHESTRATION_VALUE, OfferedService
from serfmp.services.instances import DOWN_SUFFIX, DRAIN_TAG, DRAINED_SUFFIX, TAG_PREFIX, service_tag
from serfmp.wire.messages import META_MAX
from serfmp.wire.msgpack_raw import pack
from serfmp.wire.tags import encode_tags

_TAGS_PROTOCOL: Final = 3
"""Lowest Serf protocol with other tags than `role`."""


def derive_tags(
    tags: Mapping[str, str],
    services: Sequence[OfferedService],
    orchestration: bool,
    *,
    passing: Collection[str] = (),
    is_drained: bool,
) -> dict[str, str]:
    """Return the tags to announce: the operator's `tags` and the owned ones.

    A drain also sets down the services that the operator has written as tags.
    """
    derived = dict(tags)
    derived.update(
        service_tag(service.name, service.port, is_up=not service.is_checked or service.name in passing)
        for service in services
    )
    if is_drained:
        up = [key for key, value in derived.items() if key.startswith(TAG_PREFIX) and value.isdigit()]
        derived |= {key: derived[key] + DOWN_SUFFIX for key in up} | {DRAIN_TAG: "1"}
    if orchestration:
        derived[ORCHESTRATION_TAG] = ORCHESTRATION_VALUE
    return derived


def drain_services(tags: Mapping[str, str], services: Collection[str]) -> dict[str, str]:
    """Return the tags with these services drained alone. To older readers they are failing."""
    ports = {key: tags.get(key, "").removesuffix(DOWN_SUFFIX) for key in (TAG_PREFIX + name for name in services)}
    return {**tags, **{key: port + DRAINED_SUFFIX for key, port in ports.items() if port.isdigit()}}


def owned_keys(services: Sequence[OfferedService], orchestration: bool) -> dict[str, str]:
    """Return the keys of the owned tags, each with the way to change it."""
    owned = {TAG_PREFIX + service.name: "the setting services" for service in services}
    if orchestration:
        owned[ORCHESTRATION_TAG] = "the setting orchestration"
    if owned:
        owned[DRAIN_TAG] = "serfmp drain and serfmp undrain"
    return owned


def validate_room(
    tags: Mapping[str, str],
    services: Sequence[OfferedService],
    orchestration: bool,
    protocol: int = 5,
    *,
    is_drained: bool = False,
) -> None:
    """Raise `UserError` if `tags` contain an owned tag, or if all tags could become too large."""
    owned = owned_keys(services, orchestration)
    if not owned and not is_drained:
        encode_tags(tags, protocol)
        return
    if protocol < _TAGS_PROTOCOL:
        raise UserError(f"services, drains and orchestration need tags, which protocol {protocol} lacks; use 5")
    for key in sorted(owned.keys() & tags.keys()):
        raise UserError(f"the agent sets the tag {key} itself, from {owned[key]}; remove it from the tags")
    largest = derive_tags(tags, services, orchestration, is_drained=True)
    size = 1 + len(pack(largest))
    if size > META_MAX:
        sizes = ", ".join(f"{key} {len(pack(key)) + len(pack(value))}" for key, value in sorted(largest.items()))
        raise UserError(
            f"the tags of a drained node would need {size} bytes, and the maximum is {META_MAX}; remove or shorten "
            f"tags or services (bytes of each: {sizes})"
        )
