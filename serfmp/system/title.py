"""The title of this process: the command line that `ps` shows to all users of the host."""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import cache
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType

from serfmp.system import BACK_END


def set_title(title: str, name: str = "") -> None:
    """Set the command line shown by `ps` to `title`. The short process name, `name`, defaults to `title`.

    Bytes that are not UTF-8 appear as escapes. A title longer than the original command line may be cut off. Windows
    has no titles.
    """
    if sys.platform != "win32":
        setproctitle = _load_library()
        title = _encodable(title)
        before = _shown()
        setproctitle.setproctitle(title)
        setproctitle.setthreadtitle(_encodable(name) or title)
        if before and _shown() == before:
            # The library does nothing if it cannot find the arguments: with an empty or changed environment, or with
            # several kilobytes of them.
            _overwrite_arguments(title.encode(), before)


@cache
def _load_library() -> ModuleType:
    """Import setproctitle. On Linux, load only its C module, which avoids importing `logging` (3 ms and 0.5 MB)."""
    package = find_spec("setproctitle") if BACK_END == "linux" else None
    inner = package and PathFinder.find_spec("setproctitle._setproctitle", package.submodule_search_locations)
    if inner is None or inner.loader is None:
        return import_module("setproctitle")
    module = module_from_spec(inner)
    inner.loader.exec_module(module)
    return module


def _encodable(text: str) -> str:
    return text.encode(errors="surrogateescape").decode(errors="backslashreplace").replace("\0", "\\x00")


def _shown() -> bytes:
    try:
        return Path("/proc/self/cmdline").read_bytes() if BACK_END == "linux" else b""
    except OSError:
        return b""


def _overwrite_arguments(title: bytes, shown: bytes) -> None:
    with suppress(OSError, IndexError, ImportError):
        import ctypes

        # Fields 48 and 49 of proc(5). The second field, the name, is in parentheses and may contain anything.
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, size = int(fields[45]), int(fields[46]) - int(fields[45])
        # An emulator or a sandbox may show other addresses than those of this process.
        if start and size == len(shown):
            ctypes.memmove(start, title[: size - 1].ljust(size, b"\0"), size)
