"""Knows where settings hold secrets, even settings of the wrong type. See `serfmp.text.redaction`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from serfmp.config.settings import SETTINGS
from serfmp.text.redaction import MASK, find_by_shape, find_in_seed

if TYPE_CHECKING:
    from serfmp.model.questions import Body

_LOGIN: Final = r"[^\s:@]:([^\s:@]+)@"
"""Matches the password in a check's URL, which may lack its scheme."""


def find_secrets(values: Mapping[str, object]) -> Iterator[str]:
    """Yield the secrets in unvalidated settings, given by their keys as written."""
    for name, value in values.items():
        key = name.lower()
        texts = list(_list_texts(value))
        if key in SETTINGS and SETTINGS[key].secret:
            yield from (text for _parent, text in texts)
        elif key in {"start_join", "retry_join"}:
            # As one line, because a variable is split into words.
            yield from find_in_seed(" ".join(f"{parent}={text}" if parent else text for parent, text in texts))
        for parent, text in texts:
            yield from find_by_shape(text)
            if parent == "env":  # it takes only names, so a value is there by mistake
                yield text.partition("=")[2]
            elif key == "services":
                yield from re.findall(_LOGIN, text)


def _list_texts(value: object) -> Iterator[tuple[str, str]]:
    """Yield each string and number in a value, after the nearest key above it. The value may be nested very deeply."""
    ahead = [("", value)]
    while ahead:
        parent, item = ahead.pop()
        if isinstance(item, Mapping):
            ahead += reversed(list(item.items()))
        elif isinstance(item, list | tuple):
            ahead += [(parent, entry) for entry in reversed(item)]
        elif item is not None:
            with suppress(ValueError):  # a number with thousands of digits, which no message can contain either
                yield parent, str(item)


def hide_setting(key: str, value: Body) -> Body:
    """Return the valid value of a setting as `agent -check` and `config show` print it."""
    if SETTINGS[key].secret and value:
        return MASK
    return _hide_options(value, "") if key in {"event_handlers", "handlers", "services"} else value


def _hide_options(value: Body, option: str) -> Body:
    """Mask the values of HTTP headers, and values in `env`."""
    if isinstance(value, list | tuple):
        return [_hide_options(item, option) for item in value]
    if isinstance(value, dict):
        return {name: MASK if option == "headers" else _hide_options(item, name) for name, item in value.items()}
    if isinstance(value, str) and option == "env" and "=" in value:
        return f"{value.partition('=')[0]}={MASK}"
    return value
