"""Functions of the C library that Python does not offer, or not in every build."""

from __future__ import annotations

import sys
from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable
    from ctypes import CDLL, Array, c_char


@cache
def _library() -> CDLL | None:
    if sys.platform == "win32":
        return None
    try:
        import ctypes

        return ctypes.CDLL(None, use_errno=True)
    except (ImportError, OSError):  # Python was built without libffi, or linked statically
        return None


def call(name: str, *arguments: int | bytes | Array[c_char] | Callable[[int], None] | None) -> int | None:
    """Call a function that returns an `int`. Return None if the C library lacks it, or Python lacks `ctypes`."""
    function = getattr(_library(), name, None)
    return None if function is None else int(function(*arguments))


def buffer(size: int) -> Array[c_char] | None:
    """Return `size` zero bytes into which a function may write, or None if Python lacks `ctypes`."""
    if _library() is None:
        return None
    import ctypes

    return ctypes.create_string_buffer(size)
