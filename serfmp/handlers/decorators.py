"""Decorators that declare handlers.

A decorator only adds a `Mark` to the function, and returns the function itself. The options are checked where those of
handler objects are, when an agent reads its configuration.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Generic, Literal, Protocol, TypedDict, TypeVar, Unpack, overload

from serfmp.handlers.arguments import Event, MemberEvent, Query, UserEvent, ValueChange
from serfmp.handlers.marks import Mark, find_mark, set_mark

_EventT = TypeVar("_EventT", bound=Event)
_ResultT = TypeVar("_ResultT")
_FunctionT = TypeVar("_FunctionT", bound=Callable[[Any], object])


class Options(TypedDict, total=False):
    """The keys of a handler object (docs/handlers.md). Durations are seconds, or texts such as `10m`."""

    name: str
    timeout: float | str
    grace: float | str
    order: Literal["handler", "agent", "event", "node", "none"]
    concurrency: int
    retries: int
    backoff: float | str
    nice: int
    limits: Mapping[str, int | str]
    env: Sequence[str]
    env_file: str | os.PathLike[str]
    cwd: str | os.PathLike[str]
    output: Mapping[str, int | str]
    report_errors: bool
    response_limit: int | str
    queue: Mapping[str, int | str]
    max_runs: int
    max_memory: int | str


def check_function(function: object) -> None:
    """Raise `TypeError` unless a call with one argument runs this object."""
    if not callable(function):
        raise TypeError(f"a handler must be a function, not {type(function).__name__}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("a handler must not use yield: its body would never run")
    try:
        inspect.signature(function, follow_wrapped=False).bind(None)
    except TypeError:
        raise TypeError("a handler must take one argument, the event") from None
    except ValueError:  # written in C, without a signature
        return


def on(*filters: str, **options: Unpack[Options]) -> Callable[[_FunctionT], _FunctionT]:
    """Declare a handler with the filters of a handler object: `@on("member-join", "user:deploy")`."""
    if not filters or not all(isinstance(text, str) for text in filters):
        raise TypeError('@on needs filters, as in @on("member-join", "user:deploy")')
    return lambda function: _mark(function, filters, options)


class _Decorate(Protocol[_EventT]):
    def __call__(self, function: Callable[[_EventT], _ResultT], /) -> Callable[[_EventT], _ResultT]: ...


class _Decorator(Generic[_EventT]):
    """Declares a handler for one kind of event. It is used bare, or called with names and options."""

    def __init__(self, kind: str) -> None:
        self._kind = kind

    @overload
    def __call__(self, function: Callable[[_EventT], _ResultT], /) -> Callable[[_EventT], _ResultT]: ...

    @overload
    def __call__(self, *names: str, **options: Unpack[Options]) -> _Decorate[_EventT]: ...

    def __call__(self, *names: object, **options: object) -> object:
        if len(names) == 1 and callable(names[0]):
            return _mark(names[0], (self._kind,), options)
        if names and self._kind.startswith("member-"):
            raise TypeError(f"{self._kind} events have no names; look at event.members in the handler")
        if not all(name and isinstance(name, str) for name in names):
            raise TypeError(f"names must be texts that are not empty, not {names!r}; leave them out for all events")
        filters = tuple(f"{self._kind}:{name}" for name in names) or (self._kind,)
        return lambda function: _mark(function, filters, options)


user_event: Final = _Decorator[UserEvent]("user")
"""Declares a handler for user events with these names; without names, for all."""
query: Final = _Decorator[Query]("query")
"""Declares a handler for queries and rollouts with these names. What it returns is the response."""
rollout: Final = _Decorator[Query]("rollout")
"""Declares a handler for rollouts with these names, which no plain query runs."""
value: Final = _Decorator[ValueChange]("value")
"""Declares a handler for retained values whose keys begin with one of these texts."""
member_join: Final = _Decorator[MemberEvent]("member-join")
member_leave: Final = _Decorator[MemberEvent]("member-leave")
member_failed: Final = _Decorator[MemberEvent]("member-failed")
member_update: Final = _Decorator[MemberEvent]("member-update")
member_reap: Final = _Decorator[MemberEvent]("member-reap")


def _mark(function: _FunctionT, filters: tuple[str, ...], options: Mapping[str, object]) -> _FunctionT:
    check_function(function)
    earlier = find_mark(function) or Mark((), {}, "", 0)
    for key, option in options.items():
        if key in {"on", "python", "run", "render"}:
            raise TypeError(f"'{key}' is no option of a decorator")
        if earlier.options.get(key, option) != option:
            raise TypeError(f"the decorators of this function give different values for '{key}'")
    user = sys._getframe(2)  # noqa: SLF001  the line of the decorator
    mark = Mark((*filters, *earlier.filters), {**earlier.options, **options}, user.f_code.co_filename, user.f_lineno)
    set_mark(function, mark)
    return function
