"""Records what decorators declare while a module is imported, and finds the object to call for each handler.

A handler decorator calls `set_mark` to attach its filters and options (a *mark*) to a function. Within a
`with recording()` block, each marked function is also recorded as one `Declaration`, even if it has aliases. Nothing is
recorded at other times, so tests and other programs can import handlers freely.

Other decorators may wrap a marked function. With `functools.wraps` the wrapper inherits the mark, so it is found among
the module's globals and called instead. A function not bound to a global, such as one defined in a loop, is called
directly.

Importing a helper from another handler module should not activate that module's handlers. So they are ignored (*left
out*) unless imported by name or defined within the configured package. If no handlers would remain, none are ignored.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final, NamedTuple

UNNAMED: Final = "@"
"""Prefix that marks a reference such as `@deploy` as a handler name rather than an attribute name.

Used for functions that are not globals of the handler module.
"""

_ATTRIBUTE: Final = "__serfmp_handler__"


class Mark(NamedTuple):
    """The filters and options that handler decorators attached to a function, and their source location."""

    filters: tuple[str, ...]
    options: Mapping[str, object]
    file: str
    line: int
    number: int | None = None
    """Index of the function's `Declaration` in the list that `recording` yields; None if no recording was active."""

    def to_object(self, name: str, reference: str) -> dict[str, object]:
        """Return the handler as a configuration file entry whose `python` key is `reference`.

        `name` is its default name.
        """
        options = {key: _plain(option) for key, option in self.options.items()}
        return {"name": name, **options, "on": list(self.filters), "python": reference}


@dataclass(slots=True)
class Declaration:
    """A function that was decorated as a handler during an import."""

    function: Callable[[Any], object]
    mark: Mark
    namespace: Mapping[str, Any]
    """The globals of the module that was being imported when the decorator ran."""
    inherited: Mark | None
    """The filters and options that this function copied from a handler that it wraps; otherwise None."""

    @property
    def name(self) -> str:
        """The function's own name."""
        return getattr(self.function, "__name__", type(self.function).__name__)


class Handler(NamedTuple):
    """A handler's declaration, together with the object to call."""

    declaration: Declaration
    mark: Mark
    function: Callable[[Any], object]
    """The decorated function, or its outermost wrapper."""
    variable: str
    """The name of the global variable that holds `function`; empty if there is none.

    The module being loaded is searched first, then the module that applied the decorator.
    """
    is_left_out: bool

    @property
    def name(self) -> str:
        """The name of the handler."""
        return str(self.mark.options.get("name") or self.variable or self.declaration.name)


_recordings: Final[list[list[Declaration]]] = []


@contextmanager
def recording() -> Iterator[list[Declaration]]:
    """Yield a list that collects the functions decorated as handlers within the block, in order."""
    _recordings.append([])
    try:
        yield _recordings[-1]
    finally:
        _recordings.pop()


def find_mark(candidate: object) -> Mark | None:
    """Return a decorated handler's filters and options, or None for other objects. Runs none of the object's code."""
    mark = inspect.getattr_static(candidate, _ATTRIBUTE, None)
    return mark if isinstance(mark, Mark) else None


def set_mark(function: Callable[[Any], object], mark: Mark) -> None:
    """Attach handler filters and options (`mark`) to a function, replacing any earlier ones rather than merging.

    Inside a `recording` block, also record the function's declaration.
    """
    if _recordings:
        declarations, earlier = _recordings[-1], find_mark(function)
        if earlier and earlier.number is not None and declarations[earlier.number].function is function:
            mark = mark._replace(number=earlier.number)
            declarations[earlier.number].mark = mark
        else:
            mark = mark._replace(number=len(declarations))
            declarations.append(Declaration(function, mark, _importing_namespace(), earlier))
    setattr(function, _ATTRIBUTE, mark)


def find_handlers(module: ModuleType, declarations: Sequence[Declaration]) -> list[Handler]:
    """Return the handlers that the import of a module has declared, in order."""
    namespaces = {id(one.namespace): one.namespace for one in declarations}
    marked = {key: _marked_variables(namespace) for key, namespace in namespaces.items()}
    in_module = _marked_variables(vars(module))
    wrapped = {one.inherited.number for one in declarations if one.inherited}
    own = {
        number
        for number, one in enumerate(declarations)
        if number in in_module or f"{one.namespace.get('__name__')}.".startswith(f"{module.__name__}.")
    }
    handlers: dict[int | None, Handler] = {}
    for number, declaration in enumerate(declarations):
        mark, is_left_out = declaration.mark, bool(own) and number not in own
        inner = handlers.get(declaration.inherited.number) if declaration.inherited else None
        if declaration.inherited and inner and not inner.is_left_out:
            # The wrapped function is a handler too. With its filters here as well, one event would run it twice.
            mark = mark._replace(filters=mark.filters[: -len(declaration.inherited.filters)])
        variables = in_module.get(number) or marked[id(declaration.namespace)].get(number)
        if variables:
            variable = declaration.name if declaration.name in variables else next(iter(variables))
            handlers[number] = Handler(declaration, mark, variables[variable], variable, is_left_out)
        elif number not in wrapped:
            handlers[number] = Handler(declaration, mark, declaration.function, "", is_left_out)
    return list(handlers.values())


def _marked_variables(namespace: Mapping[str, Any]) -> dict[int | None, dict[str, Any]]:
    """Return the variables in `namespace` that hold decorated handlers, grouped by declaration index."""
    found: dict[int | None, dict[str, Any]] = {}
    for variable, candidate in list(namespace.items()):
        if mark := find_mark(candidate):
            found.setdefault(mark.number, {})[variable] = candidate
    return found


def _importing_namespace() -> Mapping[str, Any]:
    """Return the variables of the innermost module whose top level is running."""
    frame = sys._getframe()  # noqa: SLF001
    while frame.f_code.co_name != "<module>" and frame.f_back:
        frame = frame.f_back
    return frame.f_globals


def _plain(option: object) -> object:
    """Convert an option to JSON types. Other objects become their `repr`, which validation errors then show."""
    if isinstance(option, Mapping):
        return {str(key): _plain(item) for key, item in option.items()}
    if isinstance(option, set | frozenset):
        # Sorted, because processes that import the same module must report the same options.
        return sorted(map(_plain, option), key=str)
    if isinstance(option, list | tuple):
        return [_plain(item) for item in option]
    if isinstance(option, os.PathLike):
        return os.fsdecode(option)
    return option if option is None or isinstance(option, str | int | float) else repr(option)
