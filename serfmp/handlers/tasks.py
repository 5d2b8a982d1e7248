"""Tracks the tasks, timers and thread jobs that each `async` call starts, to cancel them if the call fails.

A context variable identifies the call. Tasks and timers inherit it, so any work that they start also belongs to the
call. Work left by a successful call keeps running, and is not tracked afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, TypeVar
from weakref import WeakSet

CANCEL_TIME: Final = 2.0
"""Seconds to wait for cancelled tasks to finish."""

POLL_TIME: Final = 0.02
"""Seconds between checks of whether an interrupted call's subprocesses have exited."""

THREAD_NAME: Final = "asyncio"
"""Name prefix of the threads behind `asyncio.to_thread`."""

_T = TypeVar("_T")

_scope: Final[ContextVar[Scope | None]] = ContextVar("serfmp call", default=None)


class Scope:
    """The tasks, timers and thread jobs that one handler call has started."""

    def __init__(self) -> None:
        self.is_open = True
        self._started: WeakSet[Any] | None = None
        """The tasks, timers and thread jobs that the call started. Created lazily, because most calls start nothing."""
        self._programs: list[asyncio.SubprocessTransport] = []

    def add_program(self, transport: asyncio.SubprocessTransport) -> None:
        """Track a subprocess, unless the scope is closed."""
        if self.is_open:
            self._programs = [one for one in (*self._programs, transport) if one.get_returncode() is None]

    async def await_programs(self) -> None:
        """Wait until the tracked subprocesses have exited."""
        while any(one.get_returncode() is None for one in self._programs):  # noqa: ASYNC110  transports have no event
            await asyncio.sleep(POLL_TIME)

    def add(self, started: object) -> None:
        """Track a task, timer or thread job, unless the scope is closed."""
        if self.is_open:
            if self._started is None:
                self._started = WeakSet()
            self._started.add(started)

    def owns(self, task: object) -> bool:
        """Return whether `task` was started by the handler call that this scope tracks."""
        return task in (self._started or ())

    async def run(self, awaitable: Awaitable[_T]) -> _T:
        """Await a handler, tracking the work it starts. Afterwards, clear `is_open` on success or await `cancel`."""
        token = _scope.set(self)
        try:
            return await awaitable
        finally:
            _scope.reset(token)

    async def cancel(self) -> bool:
        """Cancel all tracked work, and wait up to `CANCEL_TIME`. Return False if any is still running."""
        loop = asyncio.get_running_loop()
        until = loop.time() + CANCEL_TIME
        # A cancelled task may start another one during its cleanup.
        while (tasks := self._cancel_all()) and loop.time() < until:
            await asyncio.wait(tasks, timeout=until - loop.time())
        for timer in self._find(asyncio.TimerHandle):  # last, because a task may sleep during its cleanup
            timer.cancel()
        self.is_open = False
        return not tasks and all(job.done() for job in self._find(Future))

    def _cancel_all(self) -> list[asyncio.Task[Any]]:
        for job in self._find(Future):
            job.cancel()
        return [task for task in self._find(asyncio.Task) if task.cancel()]

    def _find(self, kind: type[_T]) -> list[_T]:
        return [one for one in self._started or () if isinstance(one, kind)]


def new_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop that records its tasks, timers and thread jobs in the current `Scope`."""
    return track_everything(asyncio.new_event_loop())


def track_everything(loop: asyncio.AbstractEventLoop) -> asyncio.AbstractEventLoop:
    """Make a loop record new tasks, timers and thread jobs in the current `Scope`. Return the loop."""
    track_tasks(loop)
    loop.set_default_executor(_Executor(thread_name_prefix=THREAD_NAME))
    call_at = loop.call_at

    def tracked_call_at(*arguments: Any, **options: Any) -> asyncio.TimerHandle:
        return _track(call_at(*arguments, **options))

    with suppress(AttributeError):  # the module has chosen a loop that is written in C
        for name in ("subprocess_exec", "subprocess_shell"):
            setattr(loop, name, _tracking_programs(getattr(loop, name)))
        loop.call_at = tracked_call_at  # type: ignore[method-assign, assignment]
    return loop


def track_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Make a loop record new tasks in the current `Scope`. An existing task factory stays in use."""
    factory = loop.get_task_factory()
    if not isinstance(factory, _TaskFactory):
        loop.set_task_factory(_TaskFactory(factory))


async def outside_calls(awaitable: Awaitable[_T]) -> _T:
    """Await `awaitable` untracked, so that tasks it starts survive if the current handler fails."""
    token = _scope.set(None)
    try:
        return await awaitable
    finally:
        _scope.reset(token)


async def cancel_other_tasks() -> None:
    """Cancel all other tasks of the loop, and wait for them, as `asyncio.run` does at its end."""
    if tasks := [task for task in asyncio.all_tasks() - {asyncio.current_task()} if task.cancel()]:
        await asyncio.wait(tasks, timeout=CANCEL_TIME)
    await asyncio.get_running_loop().shutdown_asyncgens()


def _track(started: _T) -> _T:
    if scope := _scope.get():
        scope.add(started)
    return started


def _tracking_programs(start: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    async def tracked_start(*arguments: Any, **options: Any) -> Any:
        transport, protocol = await start(*arguments, **options)
        if scope := _scope.get():
            scope.add_program(transport)
        return transport, protocol

    return tracked_start


class _TaskFactory:
    def __init__(self, inner: Callable[..., asyncio.Future[Any]] | None) -> None:
        self._inner = inner

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> Any:
        if self._inner:
            return _track(self._inner(loop, coroutine, **options))
        return _track(asyncio.Task(coroutine, loop=loop, **options))


class _Executor(ThreadPoolExecutor):
    def submit(self, function: Callable[..., _T], /, *arguments: Any, **options: Any) -> Future[_T]:
        return _track(super().submit(function, *arguments, **options))
