"""Imports users' modules, from the text that their files had when the agent last read its configuration.

Hosts start at any time. Without this, one that starts after an edit would run code that no reload has accepted. So the
inspector keeps the text of the user's own modules, and hosts import that. Libraries are imported from their files.
"""

from __future__ import annotations

import codecs
import importlib
import linecache
import marshal
import os
import sys
import traceback
import zlib
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, find_spec, spec_from_file_location
from typing import TYPE_CHECKING, Annotated, Any, Final

from serfmp.bound import Bound
from serfmp.handlers.marks import UNNAMED, Declaration, find_handlers, recording

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import CodeType, ModuleType

# ruff: noqa: PTH100, PTH109, PTH112, PTH118, PTH120, PTH123  pathlib would add 0.7 MB to each host

KEPT_TEXT: Final[Annotated[int, Bound("further files are read when a host starts", process="worker")]] = 1024 * 1024
"""Maximum number of bytes of source text that is kept of a module with Python handlers and its own imports."""

_OWN_DIRECTORY: Final = os.path.dirname(__file__)


class Code:
    """A module with handlers, by its path or its name. `kept` is the result of `pack` in another process."""

    def __init__(self, module: str, kept: bytes = b"") -> None:
        self.sources: dict[str, tuple[str, bytes]] = {}
        """Path and text by the name of the module."""
        self.declarations: list[Declaration] = []
        """The functions that got a mark in `load`."""
        self._directory = ""
        """The directory whose files are the user's own, besides the package of the module."""
        self._room = 0 if kept else KEPT_TEXT
        if kept:
            self._name, sys.path[:], self.sources = marshal.loads(zlib.decompress(kept))  # noqa: S302  the agent's
        elif os.path.dirname(module) or module.endswith(".py"):
            self._name = self._add_file(os.path.abspath(module))
        else:
            self._name = module
            if find_spec(module.partition(".")[0]) is None:
                self._directory = os.getcwd()
                sys.path.append(self._directory)

    def load(self) -> ModuleType:
        """Import the module."""
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)
        with recording() as self.declarations:
            return importlib.import_module(self._name)

    def find_function(self, module: ModuleType, name: str) -> Callable[[Any], object]:
        """Return the function of a `PythonCall`. `module` is the result of `load`."""
        if not name.startswith(UNNAMED):
            function: Callable[[Any], object] = getattr(module, name)
            return function
        for handler in find_handlers(module, self.declarations):
            if UNNAMED + handler.name == name:
                return handler.function
        raise LookupError(f"this import of {module.__name__} has not declared the handler '{name[1:]}'")

    def pack(self) -> bytes:
        """Return what a host needs to import the same code."""
        return zlib.compress(marshal.dumps((self._name, sys.path, self.sources)))

    def find_spec(self, name: str, path: Sequence[str] | None = None, _target: object = None, /) -> ModuleSpec | None:
        """Return how to import one of the user's own modules. The import system calls this."""
        if name not in self.sources and self._room > 0:
            found = PathFinder.find_spec(name, path)
            if found and isinstance(found.loader, SourceFileLoader) and self._is_own(name, found.loader.path):
                self._keep(name, found.loader.path)
        if name not in self.sources:
            return None
        file, text = self.sources[name]
        return spec_from_file_location(name, file, loader=_TextLoader(name, file, text))

    def _is_own(self, name: str, file: str) -> bool:
        top = name.partition(".")[0]
        if top == self._name.partition(".")[0]:
            return True
        beside = tuple(os.path.join(self._directory, top) + end for end in (".py", os.sep))
        return bool(self._directory) and top != "serfmp" and file.startswith(beside)

    def _add_file(self, path: str) -> str:
        self._directory, base = os.path.split(path)
        name = base.removesuffix(".py").replace(".", "_")
        if name in sys.modules or name in sys.stdlib_module_names:
            raise ImportError(f"Python has a module '{name}' already; rename the file")
        sys.path.insert(0, self._directory)
        self._keep(name, os.path.join(path, "__init__.py") if os.path.isdir(path) else path)
        return name

    def _keep(self, name: str, path: str) -> None:
        with open(path, "rb") as file:
            text = file.read()
        self._room -= len(text)
        if self._room >= 0 or not self.sources:
            self.sources[name] = path, text


class _TextLoader(SourceFileLoader):
    """Ignores the file and its cached bytecode, which Python takes for current after an edit within the same second."""

    def __init__(self, name: str, path: str, text: bytes) -> None:
        super().__init__(name, path)
        self._text = text

    def get_code(self, fullname: str) -> CodeType:  # noqa: ARG002  the name in the base class
        if self._text.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            raise SyntaxError("the file is saved as UTF-16; save it as UTF-8", (self.path, 1, 1, ""))
        code = self.source_to_code(self._text, self.path)
        # Tracebacks show these lines. An entry without a time is never compared with the file.
        lines = [f"{line}\n" for line in decode_source(self._text).split("\n")]
        linecache.cache[self.path] = len(self._text), None, lines, self.path
        return code


def describe_exception(error: BaseException) -> traceback.TracebackException:
    """Return the traceback of an exception, without the frames of this package and of the import system."""
    described = traceback.TracebackException.from_exception(error)
    hidden = (_OWN_DIRECTORY + os.sep, "<frozen importlib", importlib.__file__)
    described.stack[:] = [frame for frame in described.stack if not frame.filename.startswith(hidden)]
    return described
