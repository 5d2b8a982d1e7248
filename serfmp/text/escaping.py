r"""Escapes terminal control characters and line breaks in untrusted text.

Names, tags, events and payloads may hold any bytes. The *hidden* characters, which are escaped, are control characters
(C0, DEL, C1), line and paragraph separators, characters that reverse the direction of text, and bytes that are not
UTF-8, which our strings carry as surrogates. All other Unicode stays as it is. The notation is that of Go's quoted
strings: `\n`, `\x1b`, `\u202e`; `\xff` is a byte that is not UTF-8. Backslashes are not escaped.

Use `visible` for a name or value, `visible_lines` for a text that may have several lines, `log_text` for the log,
`distinct_lines` for a metric label, `json_text` for programs, which need the exact value.
"""

from __future__ import annotations

import re
from typing import Final

_SEPARATORS: Final = r"\u2028-\u202e\u2066-\u2069\ud800-\udfff"
# Strings, which `re` compiles when they are needed: most commands need none.
_HIDDEN: Final = rf"[\x00-\x1f\x7f-\x9f{_SEPARATORS}]"
_HIDDEN_IN_LINES: Final = rf"[\x00-\x08\x0b-\x1f\x7f-\x9f{_SEPARATORS}]"
_HIDDEN_IN_JSON: Final = rf"[\x80-\x9f{_SEPARATORS}]"
"""Characters to escape in JSON output. The JSON encoder already escapes the C0 controls."""

ESCAPES_LIMIT: Final = 1024
"""A string is treated as binary data if at least this many of its characters need escaping.

It is then converted to one ASCII line in bulk, which is faster than escaping characters individually.
"""

_SHORT: Final = {
    "\a": "\\a",
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\v": "\\v",
}


def visible(text: str) -> str:
    """Return the text on one line, with hidden characters escaped."""
    return text if text.isprintable() else _escape_all(_HIDDEN, text)


def visible_lines(text: str) -> str:
    """Return the text with hidden characters escaped, except tabs and line feeds."""
    return text if text.isprintable() else _escape_all(_HIDDEN_IN_LINES, text)


def distinct_lines(text: str) -> str:
    r"""Escape control characters as `visible_lines` does, but never give two inputs the same output.

    Backslashes are doubled where they would look like a part of an escape: the four characters `\xff` become `\\xff`.
    """
    if "\\" in text:
        text = re.sub(rf"(?<!\\)\\++(?=[abfrv]|x[0-9a-f]{{2}}|u[0-9a-f]{{4}}|{_HIDDEN_IN_LINES})", r"\g<0>\g<0>", text)
    return visible_lines(text)


def log_text(text: str) -> str:
    r"""Escape a log message, and prefix its continuation lines with `\t| `.

    This prevents forged log entries. Lines that begin with `\t* ` are kept, because Serf lists errors that way. The
    function is idempotent.
    """
    text = text.rstrip("\n")
    if text.isprintable():
        return text
    marked = visible_lines(text).replace("\n", "\n\t| ")
    return marked.replace("\n\t| \t| ", "\n\t| ").replace("\n\t| \t* ", "\n\t* ")


def json_text(value: object, indent: int | None = None) -> str:
    """Encode `value` as JSON that is safe to print on a terminal. Bytes that are not UTF-8 become U+FFFD.

    DEL is the only control character left unescaped in strings.
    """
    import json

    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return text if text.isprintable() else re.sub(_HIDDEN_IN_JSON, _escape_in_json, text)


def escape(character: str) -> str:
    """Return a character's backslash escape sequence."""
    code = ord(character)
    if character in _SHORT:
        return _SHORT[character]
    if 0xDC80 <= code <= 0xDCFF:  # a byte that is not UTF-8
        return f"\\x{code - 0xDC00:02x}"
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"


def _escape_all(pattern: str, text: str) -> str:
    shown, count = re.subn(pattern, _escape_found, text, count=ESCAPES_LIMIT)
    return shown if count < ESCAPES_LIMIT else text.encode("unicode_escape").decode("ascii")


def _escape_found(found: re.Match[str]) -> str:
    return escape(found[0])


def _escape_in_json(found: re.Match[str]) -> str:
    code = ord(found[0])
    return "\ufffd" if 0xD800 <= code <= 0xDFFF else f"\\u{code:04x}"
