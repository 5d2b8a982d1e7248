"""The tags file, which keeps tags across restarts of the agent: a JSON object of strings.

A missing file means no tags; the first change creates it. Each change of tags is written before it takes
effect. A reload does not use the file.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Final

from serfmp.config.json_text import UNEXPECTED_END, CutOffError
from serfmp.config.text_files import TextFileError, read_json
from serfmp.errors import UserError, system_error_text
from serfmp.system.paths import open_file

_TYPES: Final = {dict: "map", list: "list", bool: "boolean", int: "number", float: "number"}


def read_tags_file(path: str, warn: Callable[[str], None] = lambda _text: None) -> dict[str, str]:
    """Return a file's tags, or `{}` if it is missing. Raise `UserError` if it is unreadable or invalid."""
    try:
        # A file may contain tags that are not UTF-8 as raw bytes.
        value = read_json(path, warn, opener=open_file, keep_bytes=True, refuse_rest=True)
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise UserError(f"Failed to read tags file: open {path}: {system_error_text(error)}") from None
    except CutOffError:
        raise UserError(f"Failed to decode tags file: {UNEXPECTED_END}") from None
    except TextFileError as error:
        raise _undecodable(path, error.cause) from None
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise _undecodable(path, f"it contains a {_TYPES.get(type(value), 'string')}, not a map of strings")
    tags = {}
    for key, item in value.items():
        if not isinstance(item, str | None):
            raise _undecodable(path, f"the value of '{key}' is a {_TYPES[type(item)]}, not a string in double quotes")
        tags[key] = item or ""
    return tags


def _undecodable(path: str, cause: str) -> UserError:
    return UserError(f"Failed to decode tags file: {cause}, in {path}")


def tags_file_content(tags: Mapping[str, str]) -> bytes:
    """Return the content of a tags file, as Serf writes it. Bytes that are not UTF-8 become escapes."""
    return json.dumps(dict(sorted(tags.items())), indent=2, ensure_ascii=False).encode("utf-8", "backslashreplace")
