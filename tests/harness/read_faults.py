"""Makes `os.open` fail for one file, as a failing disk does. Forked processes inherit the fault."""

import errno
import os
from collections.abc import Callable
from pathlib import PurePath
from typing import Any

import pytest


def fail_opens(
    monkeypatch: pytest.MonkeyPatch, name: str, is_failing: Callable[[], object], code: int = errno.EIO
) -> None:
    """Fail each attempt to open a file with this base name for which `is_failing()` is true."""
    original = os.open

    def failing_open(path: Any, *args: Any, **options: Any) -> int:
        if PurePath(os.fsdecode(path)).name == name and is_failing():
            raise OSError(code, os.strerror(code))
        return original(path, *args, **options)

    monkeypatch.setattr(os, "open", failing_open)


def first_times(count: int) -> Callable[[], bool]:
    """Return a function that is true for its first `count` calls."""
    answers = iter([True] * count)
    return lambda: next(answers, False)
