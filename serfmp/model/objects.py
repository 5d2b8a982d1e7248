"""Reads objects of configuration files, whose mistakes are all reported at once, each with its place."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

from serfmp.durations import parse_duration
from serfmp.errors import UserError, suggestion

_HUGE: Final = 2**63


def read_object(
    value: object,
    checks: Mapping[str, Callable[[Any], Any]],
    required: Iterable[str] = (),
    find_faults: Callable[[Mapping[str, Any], Collection[str]], Iterable[str]] = lambda _found, _given: (),
) -> dict[str, Any]:
    """Return the checked values of an object. A null counts as a missing key.

    `checks` has a function for each known key, which returns the value to use or raises `UserError`. Raise `UserError`
    with a line for each mistake. It begins with the path in the object, such as `.limits.cpu: unknown key`.
    `find_faults(found, given)` returns the lines of mistakes that concern several keys. `found` has the correct values,
    and `given` all keys with a value.
    """
    if not isinstance(value, Mapping):
        raise UserError(f": an object is expected, not {describe(value)}")
    found, faults = {}, []
    for key, item in value.items():
        if key not in checks:
            faults.append(f".{key}: unknown key{suggestion(key.lower(), checks)}; known are {', '.join(checks)}")
            continue
        try:
            if item is not None:
                found[key] = checks[key](item)
        except UserError as error:
            # The lines of an inner object begin with a path.
            lines = str(error).split("\n")
            faults += [f".{key}{line if line.startswith(('.', ':', '[')) else f': {line}'}" for line in lines]
    faults += [f": the key '{key}' is missing" for key in required if not value.get(key)]
    faults += find_faults(found, [key for key, item in value.items() if item is not None])
    if faults:
        raise UserError("\n".join(faults))
    return found


def describe(value: object) -> str:
    """Return what a value of a configuration file is."""
    if isinstance(value, str):
        return f"'{value}'"
    names = {bool: "a boolean", int: "a number", float: "a number", list: "a list", dict: "an object"}
    return "null" if value is None else names.get(type(value), f"a {type(value).__name__}")


def read_text(value: object) -> str:
    """Return a text that the system takes as a path or a command. Raise `UserError`, as all of these functions do."""
    if not isinstance(value, str):
        raise UserError(f"a text is expected, not {describe(value)}")
    if "\0" in value:
        raise UserError("it holds a NUL byte")
    return value


def read_texts(value: object) -> tuple[str, ...]:
    """Return a list of texts."""
    if not isinstance(value, list):
        raise UserError(f"a list of texts is expected, not {describe(value)}")
    for item in value:
        if not isinstance(item, str):
            raise UserError(f"a list of texts is expected, but it contains {describe(item)}")
    return tuple(map(read_text, value))


def read_flag(value: object) -> bool:
    """Return true or false."""
    if not isinstance(value, bool):
        raise UserError(f"true or false is expected, not {describe(value)}")
    return value


def read_whole(value: object, lowest: int, highest: int) -> int:
    """Return a whole number in this range. Programs that write JSON may give it as `2.0`."""
    number = _read_number(value, "a whole number")
    if number != int(number):
        raise UserError(f"a whole number is expected, not {number}")
    if not lowest <= number <= highest:
        raise UserError(f"{number} is not between {lowest} and {highest}")
    return int(number)


def read_seconds(value: object) -> float:
    """Return the seconds of a duration or a number."""
    expected = "a duration such as 30s, or a number of seconds,"
    seconds = parse_duration(value) if isinstance(value, str) else _read_number(value, expected)
    if seconds < 0:
        raise UserError(f"{value} is negative")
    return float(seconds)


def _read_number(value: object, expected: str) -> float:
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise UserError(f"{expected} is expected, not {describe(value)}")
    if not abs(value) < _HUGE:
        raise UserError(f"{expected} is expected, not {'an infinite or huge number' if abs(value) > 0 else 'NaN'}")
    return value
