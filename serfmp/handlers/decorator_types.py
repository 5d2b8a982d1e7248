"""The types of the decorators, for type checkers.

A decorator must preserve the function's exact signature, so that stacking and keyword arguments still type-check. It
must also check that the function accepts the right event type. Only a bounded `TypeVar` does both, and bounds cannot be
generic, so each event type has its own class.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import Literal, Protocol, TypedDict, TypeVar, Unpack, overload

from serfmp.handlers.arguments import MemberEvent, Query, ServiceChange, UserEvent, ValueChange

_UserEventT = TypeVar("_UserEventT", bound=Callable[[UserEvent], object])
_QueryT = TypeVar("_QueryT", bound=Callable[[Query], object])
_ValueT = TypeVar("_ValueT", bound=Callable[[ValueChange], object])
_ServiceT = TypeVar("_ServiceT", bound=Callable[[ServiceChange], object])
_MemberT = TypeVar("_MemberT", bound=Callable[[MemberEvent], object])


class Options(TypedDict, total=False):
    """The decorators' keyword arguments (docs/reference/handlers.md). Durations are seconds, or strings like `10m`."""

    name: str
    tags: Mapping[str, str]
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
    max_failures: int


class UserEventDecorator(Protocol):
    """Declares a handler for user events."""

    @overload
    def __call__(self, function: _UserEventT, /) -> _UserEventT: ...
    @overload
    def __call__(self, *names: str, **options: Unpack[Options]) -> Callable[[_UserEventT], _UserEventT]: ...


class QueryDecorator(Protocol):
    """Declares a handler for queries."""

    @overload
    def __call__(self, function: _QueryT, /) -> _QueryT: ...
    @overload
    def __call__(self, *names: str, **options: Unpack[Options]) -> Callable[[_QueryT], _QueryT]: ...


class ValueDecorator(Protocol):
    """Declares a handler for changes to the key-value store."""

    @overload
    def __call__(self, function: _ValueT, /) -> _ValueT: ...
    @overload
    def __call__(self, *names: str, **options: Unpack[Options]) -> Callable[[_ValueT], _ValueT]: ...


class ServiceDecorator(Protocol):
    """Declares a handler for changes of services."""

    @overload
    def __call__(self, function: _ServiceT, /) -> _ServiceT: ...
    @overload
    def __call__(self, *names: str, **options: Unpack[Options]) -> Callable[[_ServiceT], _ServiceT]: ...


class MemberDecorator(Protocol):
    """Declares a handler for member events."""

    @overload
    def __call__(self, function: _MemberT, /) -> _MemberT: ...
    @overload
    def __call__(self, **options: Unpack[Options]) -> Callable[[_MemberT], _MemberT]: ...
