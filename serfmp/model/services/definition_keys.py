"""Parses the basic fields of a service definition, such as `name`, `port` and `tags`."""

from collections.abc import Mapping
from typing import Annotated

import msgspec

from serfmp.errors import UserError
from serfmp.model.definitions import ServiceDefinition
from serfmp.model.services.definition_rules import NAME_RULE, find_definition_faults, is_offered_name
from serfmp.text.faults import FaultsError
from serfmp.text.objects import Option, build, describe, read_object, read_text, read_texts, read_whole, whole


def _name(value: object) -> str:
    name = read_text(value)
    if not is_offered_name(name):
        raise UserError(f"{name!r} is invalid; a name must be {NAME_RULE}")
    return name


def _port(value: object) -> int:
    return 0 if value is False else read_whole(value, 0, 65535)


def _meta(value: object) -> tuple[tuple[str, str], ...]:
    if not isinstance(value, Mapping):
        raise UserError(f"expected an object with string values, not {describe(value)}")
    for key, text in value.items():
        if not isinstance(text, str):
            raise UserError(f"the value of {key!r} must be a quoted string")
    return tuple(value.items())


def _tagged_addresses(value: object) -> tuple[tuple[str, tuple[str, int]], ...]:
    if not isinstance(value, Mapping):
        raise UserError(f"expected an object that maps each key to an address and a port, not {describe(value)}")
    addresses = []
    for key, entry in value.items():
        found = read_object(entry, {"address": read_text, "port": whole(0, 65535)})
        given = msgspec.convert([found.get("address", ""), found.get("port", 0)], tuple[str, int])
        addresses.append((key, given))
    return tuple(addresses)


class DefinitionKeys(msgspec.Struct):
    """The configuration keys that define a service instance."""

    name: Annotated[str, Option(_name)]
    port: Annotated[int, Option(_port)] = 0
    id: Annotated[str, Option(read_text)] = ""
    address: Annotated[str, Option(read_text)] = ""
    tags: Annotated[tuple[str, ...], Option(read_texts)] = ()
    meta: Annotated[tuple[tuple[str, str], ...], Option(_meta)] = ()
    passing_weight: Annotated[int, Option(whole(1, 65535), key="weights.passing")] = 1
    warning_weight: Annotated[int, Option(whole(0, 65535), key="weights.warning")] = 1
    tagged_addresses: Annotated[tuple[tuple[str, tuple[str, int]], ...], Option(_tagged_addresses)] = ()


def build_definition(found: Mapping[str, object]) -> ServiceDefinition:
    """Build a `ServiceDefinition` from parsed configuration keys. Raise `UserError` if they are invalid."""
    keys = build(DefinitionKeys, found)
    definition = ServiceDefinition(
        id=keys.id or keys.name,
        name=keys.name,
        port=keys.port,
        address=keys.address.removeprefix("[").removesuffix("]"),
        tags=keys.tags,
        meta=dict(keys.meta),
        weights=(keys.passing_weight, keys.warning_weight),
        tagged_addresses=dict(keys.tagged_addresses),
    )
    if faults := list(find_definition_faults(definition)):
        raise FaultsError(faults)
    return definition
