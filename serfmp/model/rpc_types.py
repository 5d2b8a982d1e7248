"""Types of the values in RPC messages, and descriptions of their maps.

The server and the clients use the same descriptions: what one writes, the other reads. `read` accepts everything that
Serf's decoder accepts, because existing clients send it:

- nil, or a missing key, is the zero value of the type. Unknown keys are ignored.
- Text may come as bytes, and bytes as text or as a list of numbers.
- A map may come as the list of its values, and a list of texts as a map, whose keys and values are then its items.

Anything else raises `WireError`. Text that is not UTF-8 has surrogate escapes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from serfmp.wire.msgpack_raw import Decoded, flag, integer, items, mapping, raw, real, text

if TYPE_CHECKING:
    from serfmp.model.questions import Body

T_co = TypeVar("T_co", covariant=True)


class ValueType(Generic[T_co]):
    """A type of values. `read` checks and converts a received value."""

    __slots__ = ("read",)

    def __init__(self, read: Callable[[Decoded], T_co]) -> None:
        self.read = read


class Fields:
    """The type of a map: its keys and the types of their values, such as `Fields(Node=TEXT, Prune=BOOLEAN)`."""

    __slots__ = ("_types", "keys")

    def __init__(self, **types: ValueType[object] | Fields) -> None:
        self.keys = tuple(types)
        self._types = [(key, kind.read) for key, kind in types.items()]

    def write(self, *values: Body) -> dict[str, Body]:
        """Return the map with these values, which are in the order of the keys. Keys without a value are left out."""
        return dict(zip(self.keys, values, strict=False))

    def read(self, value: Decoded) -> tuple[Any, ...]:
        """Check a received map. Return its values in the order of the keys."""
        get = mapping(dict(zip(self.keys, value, strict=False)) if isinstance(value, list) else value).get
        return tuple([read(get(key)) for key, read in self._types])


def list_of(item_type: ValueType[object] | Fields) -> ValueType[tuple[object, ...]]:
    """Return the type of lists, which `read` returns as tuples."""
    read_item = item_type.read

    def read(value: Decoded) -> tuple[object, ...]:
        if isinstance(value, dict):
            value = [part for item in value.items() for part in item]
        return tuple([read_item(item) for item in items(value)])

    return ValueType(read)


def map_of(value_type: ValueType[T_co]) -> ValueType[dict[str, T_co]]:
    """Return the type of maps with any keys, which are texts."""
    read_value = value_type.read
    return ValueType(lambda value: {text(key): read_value(item) for key, item in mapping(value).items()})


def _read_bytes(value: Decoded) -> bytes:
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
ANY: Final[ValueType[Decoded]] = ValueType(lambda value: value)
