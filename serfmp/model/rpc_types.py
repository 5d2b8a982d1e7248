"""Validates and converts RPC messages according to their type annotations.

A *record* is a `TypedDict` whose keys are those on the wire. This lets mypy check both senders and receivers, and
spares CLI commands from importing msgspec. A key may have the type `str`, `bytes`, `bool`, `int`, `float`, `Any` or
another record, or a `Sequence` or a `Mapping` (with string keys) of these types. `Annotated[int, LOWEST, HIGHEST]`
limits a number. `NotRequired` and `| None` say that a writer may leave the key out, or send nil. A reader always gets
all keys.

`read` accepts everything that Serf's decoder accepts, because existing clients send it:

- nil, or a missing key, is the zero value of the type. Unknown keys are ignored.
- Text may come as bytes, and bytes as text or as a list of numbers.
- A record may come as the list of its values, and the list `["a", "b"]` as the map `{"a": "b"}`.

Anything else raises `WireError`. Text that is not UTF-8 has surrogate escapes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Flag, auto
from functools import cache
from itertools import chain
from operator import itemgetter
from types import UnionType
from typing import Annotated, Any, Final, NotRequired, TypeVar, Union, cast, get_args, get_origin

from serfmp.wire.msgpack_raw import Decoded, flag, integer, items, mapping, raw, real, text

T = TypeVar("T")

_SLICE: Final = 128
"""Number of list items to type-check per batch, chosen to fit the CPU cache."""


def read(kind: type[T], value: Decoded) -> T:
    """Check and convert a received value. Lists become tuples."""
    result: T = _reader(cast("Any", kind)).read(value)
    return result


class _Reader:
    """Converts values of one type. If `are_exact(values)` is true, their conversion can be skipped."""

    def __init__(
        self, read: Callable[[Decoded], Any], are_exact: Callable[[Sequence[Any]], bool] = lambda _values: False
    ) -> None:
        self.read = read
        self.are_exact = are_exact


@cache
def _reader(kind: Any) -> _Reader:
    origin, arguments = get_origin(kind), get_args(kind)
    if origin in {NotRequired, UnionType, Union}:  # before Python 3.14, `Annotated[...] | None` is a `Union`
        return _reader(arguments[0])
    if origin is Annotated:
        return _Reader(integer(*arguments[1:]))
    if origin is Sequence:
        return _list_reader(_reader(arguments[0]))
    if origin is Mapping:
        return _map_reader(_reader(arguments[1]))
    return _PLAIN[kind] if kind in _PLAIN else _record_reader(kind)


def _record_reader(kind: type) -> _Reader:
    fields = {key: _reader(annotation) for key, annotation in kind.__annotations__.items()}
    readers = [(key, field.read) for key, field in fields.items()]

    def read_record(value: Decoded) -> dict[str, Any]:
        get = mapping(dict(zip(fields, value, strict=False)) if isinstance(value, list) else value).get
        return {key: read_field(get(key)) for key, read_field in readers}

    def are_exact(records: Sequence[Any]) -> bool:
        """Return whether all records already have the declared types. Checks column by column, for speed."""
        if not (_are_all(dict, records) and set(map(len, records)) == {len(fields)}):
            return False
        try:
            return all(field.are_exact(list(map(itemgetter(key), records))) for key, field in fields.items())
        except KeyError:
            return False

    return _Reader(read_record, are_exact)


def _list_reader(item: _Reader) -> _Reader:
    def read_list(value: Decoded) -> tuple[object, ...]:
        if isinstance(value, dict):
            value = [part for pair in value.items() for part in pair]
        found = items(value)
        slices = (found[start : start + _SLICE] for start in range(0, len(found), _SLICE))
        return tuple(chain.from_iterable(part if item.are_exact(part) else map(item.read, part) for part in slices))

    return _Reader(read_list)


def _map_reader(entry: _Reader) -> _Reader:
    def are_exact(maps: Sequence[Any]) -> bool:
        return (
            _are_all(dict, maps)
            and _are_all(str, chain.from_iterable(maps))
            and entry.are_exact(list(chain.from_iterable(map(dict.values, maps))))
        )

    return _Reader(lambda value: {text(key): entry.read(item) for key, item in mapping(value).items()}, are_exact)


def _are_all(kind: type, values: Iterable[object]) -> bool:
    return set(map(type, values)) <= {kind}


def _read_bytes(value: Decoded) -> bytes:
    if isinstance(value, str):
        return value.encode("utf-8", "surrogateescape")
    if isinstance(value, list) or value == {}:
        value = [0 if item is None else item for item in value]
    return raw(value)


_PLAIN: Final[dict[object, _Reader]] = {
    str: _Reader(text, lambda values: _are_all(str, values)),
    bytes: _Reader(_read_bytes, lambda values: _are_all(bytes, values)),
    bool: _Reader(flag),
    int: _Reader(integer(-(2**63), 2**64 - 1), lambda values: _are_all(int, values)),
    float: _Reader(real),
    Any: _Reader(lambda value: value),
}


class Permission(Flag):
    """The permissions that a token grants. A command may accept several, and any one of them suffices."""

    NONE = 0
    READ = auto()
    """See the state of the cluster."""
    REGISTER = auto()
    """List, register, update and deregister service instances on the local node."""
    CONTROL = auto()
    """Control the agent. `rpc_auth` grants it, and `Tokens.without_token` decides who else has it."""
    ALL = READ | REGISTER | CONTROL
