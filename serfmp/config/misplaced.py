"""Finds settings that have landed in a table, such as the tags, where they have no effect as settings.

In TOML, each key below a header belongs to that table, so a line that is appended to a file is easily misplaced. Tables
with arbitrary keys, such as `tags` or a service's `meta`, silently accept the line. The others reject it as an unknown
key.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from serfmp.config.settings import SETTINGS, Handlers, Tags, Texts
from serfmp.config.toml_lines import find_bare_keys
from serfmp.errors import UserError

if TYPE_CHECKING:
    from serfmp.config.json_text import Json

_PARSED_TYPES: Final[Mapping[object, type]] = {float: str, Texts: list, Handlers: list, Tags: dict}
"""Maps setting types to their JSON or TOML types. For example, durations (`float`) are written as strings."""

_GOSSIPED: Final = frozenset({"tags", "services.meta"})
"""The tables whose entries are sent to all members."""

_SHORTEST_SECRET: Final = 12
"""Minimum length of a value that counts as a misplaced secret. A shorter one, such as `required`, may be a real tag."""


def find_misplaced(content: Json, toml: str) -> Iterator[str]:
    """Yield a warning for each setting that seems misplaced. `toml` is the file's text, or empty for JSON.

    Raise `UserError` for a secret that would be gossiped instead of protecting the agent.
    """
    if not isinstance(content, dict):
        return
    bare_keys = {}
    if toml:
        bare_keys = find_bare_keys(toml.replace("\r\n", "\n"))
    for table, name, value in _walk(content, ""):
        key, line = name.lower(), bare_keys.get((table, name))
        if not table or key not in SETTINGS or key == "role" or f"{table}.{key}".lower() in SETTINGS:
            continue
        is_tag = table.lower() == "tags"
        is_secret = SETTINGS[key].secret and name == key and isinstance(value, str) and len(value) >= _SHORTEST_SECRET
        if is_secret and line is not None and table.lower() in _GOSSIPED:
            raise UserError(
                f"'{name}' is in the [{table}] table (line {line}), so it would be sent to all members instead of "
                f'protecting the agent; move it above the first table, or write "{name}" in quotation marks if it is '
                "not a secret"
            )
        if is_tag and SETTINGS[key].secret:
            continue  # `decode` warns of it, also outside of files
        if line is not None and ("_" in key or (key not in content and _fits(key, value))):
            kind = "a tag" if is_tag else "not a setting"
            remedy = "move it above the first table"
            if is_tag and isinstance(value, str):
                remedy += f', or write "{name}" in quotation marks to keep the tag'
            yield f"'{name}' is {kind} here, because it is in the [{table}] table (line {line}); {remedy}"
        elif is_tag and "_" in key and not toml:
            # In JSON, braces make the nesting deliberate, so a plain word such as `datacenter` is meant as a tag.
            yield f"'{name}' is a tag here; to use it as a setting, move it out of the tags"


def _walk(value: Json, table: str) -> Iterator[tuple[str, str, Json]]:
    """Recursively yield (table, key, value) for each entry. `table` is a dotted path, as in a TOML header."""
    if isinstance(value, list):
        for item in value:
            yield from _walk(item, table)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield table, name, item
            yield from _walk(item, f"{table}.{name}" if table else name)


def _fits(key: str, value: Json) -> bool:
    """Return whether `value` is plausible for the setting `key`.

    For example, the `protocol` setting is a number, so `protocol = "http"` under `[tags]` is probably a real tag.
    """
    setting = SETTINGS[key]
    if setting.choices:
        return str(value).lower() in {choice.lower() for choice in setting.choices}
    return type(value) is _PARSED_TYPES.get(setting.type, setting.type)
