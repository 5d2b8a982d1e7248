"""The command line: the commands are in `commands`, and the modules here are what they share."""

from collections.abc import Mapping, Sequence
from typing import TypeAlias

Plain: TypeAlias = bool | int | float | str | bytes | Sequence["Plain"] | Mapping[str, "Plain"] | None
"""A value that a command can print in a table, or as JSON after conversion by `with_text`."""
