"""Types of the values in RPC messages, and descriptions of their maps.

The server and the clients use the same descriptions: what one writes, the other reads. `read` accepts everything that
Serf's decoder accepts, because existing clients send it:

- nil, or a missing key, is the zero value of the type. Unknown keys are ignored.
- Text may come as bytes, and bytes as text or as a list of numbers.
- A map may come as the list of its values, and a list of texts as a map, whose keys and values are then its items.

Anything else raises `WireError`. Text that is not UTF-8 has surrogate escapes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from serfmp.wire.msgpack_raw import flag, integer, items, mapping, raw, real, text

Packable: TypeAlias = "bool | int | float | str | bytes | Sequence[Packable] | Mapping[str, Packable] | None"
"""A value that MessagePack encodes or has decoded."""


class ValueType:
    """A type of values. `read` checks and converts a received one."""

    __slots__ = ("read",)

    def __init__(self, read: Callable[[Any], Any]) -> None:
        self.read = read

    def write(self, *values: Any) -> Any:
        """Return the value to send."""
        return values[0]


class Fields(ValueType):
    """The type of a map: its keys and the types of their values, such as `Fields(Node=TEXT, Prune=BOOLEAN)`.

    `read` returns the values as a list, in the order of the keys.
    """

    __slots__ = ("_types", "keys")

    def __init__(self, **types: ValueType) -> None:
        super().__init__(self._read)
        self.keys = tuple(types)
        self._types = [(key, kind.read) for key, kind in types.items()]

    def write(self, *values: Any) -> dict[str, Any]:
        """Return the map with these values, which are in the order of the keys. Keys without a value are left out."""
        return dict(zip(self.keys, values, strict=False))

    def _read(self, value: Any) -> list[Any]:
        get = mapping(dict(zip(self.keys, value, strict=False)) if isinstance(value, list) else value).get
        return [read(get(key)) for key, read in self._types]


def list_of(item_type: ValueType) -> ValueType:
    """Return the type of lists, which `read` returns as tuples."""
    read_item = item_type.read

    def read(value: Any) -> tuple[Any, ...]:
        if isinstance(value, dict):
            value = [part for item in value.items() for part in item]
        return tuple([read_item(item) for item in items(value)])

    return ValueType(read)


def map_of(value_type: ValueType) -> ValueType:
    """Return the type of maps with any keys, which are texts."""
    read_value = value_type.read
    return ValueType(lambda value: {text(key): read_value(item) for key, item in mapping(value).items()})


def _read_bytes(value: Any) -> bytes:
    if isinstance(value, str):
        return value.encode("utf-8", "surrogateescape")
    if isinstance(value, list) or value == {}:
        value = [0 if item is None else item for item in value]
    return raw(value)


TEXT: Final = ValueType(text)
BYTES: Final = ValueType(_read_bytes)
BOOLEAN: Final = ValueType(flag)
INTEGER: Final = ValueType(integer(-(2**63), 2**64 - 1))
UNSIGNED: Final = ValueType(integer(0, 2**64 - 1))
REAL: Final = ValueType(real)
ANY: Final = ValueType(lambda value: value)
