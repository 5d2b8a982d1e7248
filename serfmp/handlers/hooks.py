"""Decorators for hooks that run when a handler process starts, when it exits, and around each call.

The process imports one module, and runs all hooks declared during that import, whichever file they are in.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final, NamedTuple, TypeVar

_PlainT = TypeVar("_PlainT", bound=Callable[[], object])
_AroundT = TypeVar("_AroundT", bound=Callable[[Any], Iterator[object] | AsyncIterator[object]])


class Hook(NamedTuple):
    """A function that was declared as a hook. `kind` is the name of its decorator."""

    kind: str
    function: Callable[..., Any]
    module: str
    """The module that applied the decorator. The function itself may come from a library."""


declared: Final[dict[tuple[str, int, str], Hook]] = {}
"""The hooks of all modules that this process has imported, in order, keyed by module, line and name."""


def host_start(function: _PlainT, /) -> _PlainT:
    """Declare a hook that runs in each handler process, after your module is imported and before any handler runs.

    Return the function, which may be `async`. Raise `TypeError` if it requires arguments or is a generator.
    """
    _declare("host_start", function)
    return function


def host_end(function: _PlainT, /) -> _PlainT:
    """Declare a hook that runs before a handler process exits normally. The rules of `host_start` apply."""
    _declare("host_end", function)
    return function


def around_call(function: _AroundT, /) -> _AroundT:
    """Declare a generator that wraps each handler call, like `contextlib.contextmanager`. It may be `async`.

    Return the function. Raise `TypeError` unless it takes the event and yields. If it swallows the handler's exception,
    the run succeeds.

    >>> from serfmp.handlers import around_call, testing
    >>> @around_call
    ... def trace(event):
    ...     yield
    ...     print("handled", event.kind)
    >>> testing.call(lambda event: None, testing.user_event("deploy"))
    handled user
    """
    _declare("around_call", function)
    return function


def read_signature(function: Callable[..., object]) -> inspect.Signature:
    """Return a function's own signature without evaluating its annotations, whose names may not exist at run time."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, follow_wrapped=False, annotation_format=Format.STRING)
    return inspect.signature(function, follow_wrapped=False)


def _declare(kind: str, function: Callable[..., object]) -> None:
    is_around = kind == "around_call"
    yields = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if is_around and not yields:
        raise TypeError("an @around_call function must yield at the point where the handler should run")
    if yields and not is_around:
        raise TypeError(f"a function with @{kind} must not use yield: its body would never run")
    arguments, expected = ([None], "one argument, the event") if is_around else ([], "no arguments")
    try:
        read_signature(function).bind(*arguments)
    except TypeError:
        raise TypeError(f"@{kind} requires a function that takes {expected}") from None
    except ValueError:  # written in C, without a signature
        pass
    user = sys._getframe(2)  # noqa: SLF001  the line of the decorator
    module = user.f_globals.get("__name__", "")
    # A test may import a module again. Its hooks then replace those of the earlier copy.
    declared[module, user.f_lineno, getattr(function, "__qualname__", "")] = Hook(kind, function, module)
