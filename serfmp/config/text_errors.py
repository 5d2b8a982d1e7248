"""The error for a file that users write, and the line of a mistake in it."""

from __future__ import annotations

from serfmp.errors import UserError


class TextFileError(UserError):
    """The content of a file cannot be used. `cause` is the text without the path, for callers that name it."""

    def __init__(self, path: str, cause: str) -> None:
        super().__init__(path, cause)
        self.path = path
        self.cause = cause

    def __str__(self) -> str:
        return f"{self.path}: {self.cause}"


def line_at(text: str, position: int) -> int:
    """Return the number of the line with this character, counted from 1."""
    return text.count("\n", 0, position) + 1
