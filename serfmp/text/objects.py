"""Parses and validates objects in configuration files. All errors are reported together, each with its location.

A key is declared once, at the field of the struct that gets its value: `grace: Annotated[float, Option(read_seconds)]`.
Modules with such structs must not import `annotations` from `__future__`.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import StrEnum
from functools import cache, partial
from typing import Final, TypeVar

import msgspec

from serfmp.errors import UserError, suggestion
from serfmp.text.durations import parse_duration
from serfmp.text.faults import Fault, FaultsError, at

_HUGE: Final = 2**63

_FOREVER: Final = 100 * 365 * 24 * 3600.0
"""Seconds that stand for an endless duration. Timers and JSON need a finite number."""

Reader = Callable[[object], object]
"""A function that validates and converts one configuration value, or raises `UserError`."""

_FindFaults = Callable[[Mapping[str, object], Collection[str]], Iterable[Fault]]
_StructT = TypeVar("_StructT", bound=msgspec.Struct)


class Option(msgspec.Struct, frozen=True):
    """Declares that a field is a key of a configuration object."""

    read: Reader
    key: str = ""
    """The configuration key, by default the field's name. A dot denotes nesting, as in `queue.limit`."""
    defaults: Mapping[str, object] = {}
    """Maps a kind of configuration object to the field's default for that kind.

    For example, `{"render": 1}` makes the default 1 for template handlers.
    """

    __hash__ = object.__hash__


@cache
def _options(kind: type[msgspec.Struct]) -> dict[str, tuple[str, Option]]:
    """Map each configuration key of a struct to its field name and `Option`."""
    return {
        option.key or field: (field, option)
        for field, annotation in kind.__annotations__.items()
        for option in getattr(annotation, "__metadata__", ())
    }


def readers(*kinds: type[msgspec.Struct]) -> dict[str, Reader]:
    """Return the `Reader` for each key that these structs declare with an `Option`."""
    found: dict[str, Reader] = {}
    groups: dict[str, dict[str, Reader]] = {}
    for key, (_, option) in (item for kind in kinds for item in _options(kind).items()):
        outer, _, inner = key.partition(".")
        if inner:
            groups.setdefault(outer, {})[inner] = option.read
        found[outer] = partial(read_object, checks=groups[outer]) if inner else option.read
    return found


def build(kind: type[_StructT], found: Mapping[str, object], *forms: str) -> _StructT:
    """Build a struct from the result of `read_object`.

    `forms` are keys into `Option.defaults`, such as "render". Later keys take precedence.
    """
    values: dict[str, object] = {}
    for key, (field, option) in _options(kind).items():
        values.update((field, option.defaults[form]) for form in forms if form in option.defaults)
        if key in found:
            values[field] = found[key]
    return kind(**values)


def read_object(
    value: object,
    checks: Mapping[str, Reader],
    required: Iterable[str] = (),
    find_faults: _FindFaults = lambda _found, _given: (),
) -> dict[str, object]:
    """Validate a JSON object and return it as a flat dict, with keys such as `queue.limit`. Nulls are dropped.

    Raise `FaultsError` listing every mistake. `find_faults(found, given)` checks rules that span several keys: it
    receives the valid values and the list of non-null keys.
    """
    if not isinstance(value, Mapping):
        raise UserError(f"expected an object, not {describe(value)}")
    found: dict[str, object] = {}
    faults: list[Fault] = []
    for key, item in value.items():
        if key not in checks:
            faults.append(Fault(key, f"unknown key{suggestion(key.lower(), checks)}; known are {', '.join(checks)}"))
        elif item is not None:
            with at(key, faults):
                read = checks[key](item)
                found |= {f"{key}.{inner}": read[inner] for inner in read} if isinstance(read, dict) else {key: read}
    faults += [Fault("", f"missing key '{key}'") for key in required if value.get(key) in (None, "")]
    faults += find_faults(found, [key for key, item in value.items() if item is not None])
    if faults:
        raise FaultsError(faults)
    return found


def describe(value: object) -> str:
    """Describe a configuration value for an error message: a string in quotes, anything else by its type."""
    if isinstance(value, str):
        return f"'{value}'"
    names = {bool: "a boolean", int: "a number", float: "a number", list: "a list", dict: "an object"}
    return "null" if value is None else names.get(type(value), f"a {type(value).__name__}")


def read_text(value: object) -> str:
    """Return `value` unchanged. Raise `UserError` if it is not a string, or if it contains a NUL byte."""
    if not isinstance(value, str):
        raise UserError(f"expected a string, not {describe(value)}")
    if "\0" in value:
        raise UserError("it contains a NUL byte")
    return value


def read_texts(value: object) -> tuple[str, ...]:
    """Validate a list of strings, and return it as a tuple."""
    if not isinstance(value, list):
        raise UserError(f"expected a list of strings, not {describe(value)}")
    for item in value:
        if not isinstance(item, str):
            raise UserError(f"expected a list of strings, but it contains {describe(item)}")
    return tuple(map(read_text, value))


def read_flag(value: object) -> bool:
    """Validate and return a boolean."""
    if not isinstance(value, bool):
        raise UserError(f"expected true or false, not {describe(value)}")
    return value


def read_whole(value: object, lowest: int, highest: int) -> int:
    """Return a whole number in this range. Programs that write JSON may give it as `2.0`."""
    number = _read_number(value, "a whole number")
    if number != int(number):
        raise UserError(f"expected a whole number, not {number}")
    if not lowest <= number <= highest:
        raise UserError(f"{number} is not between {lowest} and {highest}")
    return int(number)


def read_seconds(value: object) -> float:
    """Convert a duration such as `30s`, or a plain number, to seconds."""
    if isinstance(value, int | float) and value > _FOREVER:  # such as `inf` in TOML
        return _FOREVER
    expected = "a duration such as 30s or a number of seconds"
    seconds = parse_duration(value) if isinstance(value, str) else _read_number(value, expected)
    if seconds < 0:
        raise UserError(f"{value} is negative")
    return float(seconds)


def whole(lowest: int, highest: int) -> Reader:
    """Return a function that validates an integer in this range."""
    return lambda value: read_whole(value, lowest, highest)


def size(highest: int) -> Reader:
    """Return a function that parses a size of up to `highest` bytes, such as `64KiB` or a plain number."""

    def read(value: object) -> int:
        if not isinstance(value, str):
            return read_whole(value, 0, highest)
        parts = re.fullmatch(r"(\d{1,30}) *([KMG](?:iB)?)?", value, re.ASCII | re.IGNORECASE)
        if parts is None:
            raise UserError(
                f"'{value}' is not a valid size; use a number of bytes, or a unit as in 64KiB, 512MiB or 2GiB"
            )
        number = int(parts[1]) << 10 * " KMG".index((parts[2] or " ")[0].upper())
        if number > highest:
            raise UserError(f"{number} bytes exceeds the maximum of {highest}")
        return number

    return read


def choice(choices: type[StrEnum]) -> Reader:
    """Return a function that converts a string to a member of this enum."""

    def read(value: object) -> StrEnum:
        if value not in [*choices]:
            raise UserError(f"{describe(value)} is not one of {', '.join(choices)}")
        return choices(str(value))

    return read


def _read_number(value: object, expected: str) -> float:
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise UserError(f"expected {expected}, not {describe(value)}")
    if not abs(value) < _HUGE:
        raise UserError(f"expected {expected}, not {'an infinite or huge number' if abs(value) > 0 else 'NaN'}")
    return value
