"""Filters and tests for text, lists and maps that Jinja lacks. They have the names and arguments that Ansible uses."""

from __future__ import annotations

import base64
import hashlib
import math
import operator
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from serfmp.errors import UserError
from serfmp.render.escapes import shell, to_json, to_yaml
from serfmp.render.filters import EntryMap

_TRUE: Final = ("1", "on", "true", "yes")
_FALSE: Final = ("", "0", "false", "no", "none", "off")


def _compile(pattern: object, ignorecase: bool, multiline: bool) -> re.Pattern[str]:
    flags = (re.IGNORECASE if ignorecase else 0) | (re.MULTILINE if multiline else 0)
    try:
        return re.compile(str(pattern), flags)
    except re.error as error:
        raise UserError(f"'{pattern}' is not a valid regular expression: {error}") from None


def _regex_replace(
    text: object,
    pattern: str,
    replacement: object = "",
    ignorecase: bool = False,
    multiline: bool = False,
    count: int = 0,
) -> str:
    return _compile(pattern, ignorecase, multiline).sub(str(replacement), str(text), count=count)


def _regex_search(
    text: object, pattern: str, *groups: str, ignorecase: bool = False, multiline: bool = False
) -> str | list[str] | None:
    r"""Return the first match, or its `groups` (such as `\1` or `\g<port>`) as a list. None if nothing matches."""
    found = _compile(pattern, ignorecase, multiline).search(str(text))
    if found is None:
        return None
    return [found.expand(group) for group in groups] if groups else found[0]


def _regex_findall(text: object, pattern: str, multiline: bool = False, ignorecase: bool = False) -> list[object]:
    return _compile(pattern, ignorecase, multiline).findall(str(text))


def _regex_escape(text: object) -> str:
    return re.escape(str(text))


def _is_match(text: object, pattern: str, ignorecase: bool = False, multiline: bool = False) -> bool:
    return _compile(pattern, ignorecase, multiline).match(str(text)) is not None


def _is_found(text: object, pattern: str, ignorecase: bool = False, multiline: bool = False) -> bool:
    return _compile(pattern, ignorecase, multiline).search(str(text)) is not None


def _b64encode(text: object, encoding: str = "utf-8") -> str:
    return base64.b64encode(str(text).encode(encoding, "surrogateescape")).decode()


def _b64decode(text: object, encoding: str = "utf-8") -> str:
    """Decode base64 text. Invalid UTF-8 is preserved in the rendered output."""
    unbroken = "".join(str(text).split())  # the program base64 writes lines
    try:
        data = base64.b64decode(unbroken, validate=True)
    except ValueError as error:
        raise UserError(f"b64decode: invalid base64: {error}") from None
    return data.decode(encoding, "surrogateescape")


def _hash(text: object, algorithm: str = "sha1") -> str:
    return hashlib.new(algorithm, str(text).encode(errors="surrogateescape"), usedforsecurity=False).hexdigest()


def _split(text: object, separator: str | None = None, maxsplit: int = -1) -> list[str]:
    return str(text).split(separator, maxsplit)


def _bool(value: object) -> bool:
    """Parse a word as a boolean. Tags and values are strings, and Jinja treats the string `false` as true."""
    word = str(value).strip().lower()
    if word not in _TRUE + _FALSE:
        raise UserError(f"bool: '{value}' is not one of true, false, yes, no, on, off, 1 or 0")
    return word in _TRUE


def _ternary(condition: object, if_true: object, if_false: object) -> object:
    return if_true if condition else if_false


def _combine(*maps: Any, recursive: bool = False) -> EntryMap[object]:
    """Merge dicts, or lists of dicts, into one. Later values win."""
    combined: EntryMap[object] = EntryMap()
    for entries in _flatten(maps):
        for key, value in entries.items():
            earlier = combined.get(key)
            if recursive and isinstance(earlier, Mapping) and isinstance(value, Mapping):
                combined[key] = _combine(earlier, value, recursive=True)
            else:
                combined[key] = value
    return combined


def _dict2items(entries: Mapping[object, object]) -> list[dict[str, object]]:
    return [{"key": key, "value": value} for key, value in entries.items()]


def _items2dict(items: Iterable[Any], key_name: str = "key", value_name: str = "value") -> EntryMap[object]:
    return EntryMap((item[key_name], item[value_name]) for item in items)


def _flatten(items: Iterable[object], levels: float = math.inf) -> list[Any]:
    flat: list[object] = []
    for item in items:
        if levels > 0 and isinstance(item, Sequence) and not isinstance(item, str):
            flat += _flatten(item, levels - 1)
        else:
            flat.append(item)
    return flat


def _union(items: Iterable[object], others: Iterable[object]) -> list[object]:
    # This filter and the next two keep the order. A set's order would differ between processes, and cause reloads.
    return list(dict.fromkeys([*items, *others]))


def _intersect(items: Iterable[object], others: Iterable[object]) -> list[object]:
    wanted = set(others)
    return [item for item in dict.fromkeys(items) if item in wanted]


def _difference(items: Iterable[object], others: Iterable[object]) -> list[object]:
    unwanted = set(others)
    return [item for item in dict.fromkeys(items) if item not in unwanted]


def _zip(*lists: Iterable[object]) -> list[tuple[object, ...]]:
    return list(zip(*lists, strict=False))


def _to_nice_json(value: object, indent: int = 4) -> str:
    return to_json(value, indent)


FILTERS: Final[Mapping[str, Callable[..., object]]] = {
    "b64decode": _b64decode,
    "b64encode": _b64encode,
    "bool": _bool,
    "combine": _combine,
    "dict2items": _dict2items,
    "difference": _difference,
    "flatten": _flatten,
    "hash": _hash,
    "intersect": _intersect,
    "items2dict": _items2dict,
    "quote": shell,
    "regex_escape": _regex_escape,
    "regex_findall": _regex_findall,
    "regex_replace": _regex_replace,
    "regex_search": _regex_search,
    "split": _split,
    "ternary": _ternary,
    "to_json": to_json,
    "to_nice_json": _to_nice_json,
    "to_yaml": to_yaml,
    "union": _union,
    "zip": _zip,
}

TESTS: Final[Mapping[str, Callable[..., bool]]] = {
    "contains": operator.contains,
    "match": _is_match,
    "regex": _is_found,
    "search": _is_found,
}
