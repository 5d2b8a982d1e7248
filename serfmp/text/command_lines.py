"""Redacts command lines for clients without write access, because arguments can be secrets.

Only the program and arguments that look like file paths stay visible. Paths are recognized by a regex, because checking
the file system could block.
"""

import re
from typing import Final

HIDDEN: Final = "…"

_WORD: Final = r"""(?:"[^"]*"|'[^']*'|\\.|\S)+"""

_NO_PROGRAM: Final = r"[=<>|;&(`]"
"""Matches shell syntax in a supposed program name, such as `PASSWORD=x`."""

_NAME: Final = r"[\w./\\@~$-]*"
_FILE: Final = (
    rf"(?:[A-Z]:)?{_NAME}\.(?:sh|bash|py|rb|pl|php|js|ts|jar|lua|awk|ps1|bat|cmd|json|toml|ya?ml|conf|cfg|ini|log)"
    rf"|(?:~|\.\.?|/(?:bin|sbin|etc|home|opt|root|run|srv|tmp|usr|var))/{_NAME}"
)
"""Matches recognizable file paths, which need no redaction. A leading slash alone could begin a secret."""


def is_file_name(word: str) -> bool:
    """Return whether a word has a common file extension, or begins with a common directory."""
    return re.fullmatch(_FILE, word) is not None


def hide_arguments(command: str) -> str:
    """Redact a command line: keep the program and file paths, and replace everything else with `HIDDEN`."""
    program, *rest = re.findall(_WORD, command) or [""]
    if re.search(_NO_PROGRAM, program):
        program = HIDDEN
    shown = [program]
    for word in rest:
        if is_file_name(word.strip("\"'")):
            shown.append(word)
        elif shown[-1] != HIDDEN:
            shown.append(HIDDEN)
    return " ".join(shown)
