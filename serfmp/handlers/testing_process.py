"""Emulates a handler process inside a test: it runs hooks, and keeps one event loop for all calls.

A background thread runs the loop between calls. During a call the test's thread runs it, so that handlers can use
thread-bound objects created on import, such as sqlite3 connections. For the same reason, blocking code runs in the
test's thread even in an `async` test, whose loop pauses meanwhile.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import TypeVar

from serfmp.handlers import hooks
from serfmp.handlers.arguments import Event
from serfmp.handlers.calling import Caller, Function
from serfmp.handlers.tasks import Scope, cancel_other_tasks, new_loop, track_tasks

_T = TypeVar("_T")


class EmulatedProcess:
    """An emulated handler process, which keeps its event loop and hook state between calls."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._started: dict[hooks.Hook, asyncio.AbstractEventLoop | None] = {}
        """The event loop on which each hook was set up; None in synchronous tests."""

    def call(self, function: Function, event: Event) -> bytes:
        """Run any pending `host_start` hooks, call a handler, and return its response."""
        found = _find_hooks(function)
        with _loop_paused():
            for hook in self._due(found, None):
                if hook.kind == "host_start" and isinstance(returned := hook.function(), Awaitable):
                    self._wait_for(returned)
                self._started[hook] = None
            return Caller(found).call(function, event, self._wait_for)

    async def call_async(self, function: Function, event: Event) -> bytes:
        """Call a handler like `call`, but on the running event loop."""
        found, loop = _find_hooks(function), asyncio.get_running_loop()
        caller = Caller(found)
        track_tasks(loop)
        for hook in self._due(found, loop):
            if hook.kind == "host_start":
                await _run_hook(hook.function)
            self._started[hook] = loop
        with ExitStack() as pause:
            pause.enter_context(_loop_paused())
            with caller.blocking_hooks(event):
                inner = function if caller.is_asynchronous(function) else _returning(function(event))
                pause.close()
                try:
                    return await _run_call(caller.call_in_task(inner, event))
                finally:
                    pause.enter_context(_loop_paused())
        return b""  # a hook has caught the exception

    def end(self) -> None:
        """Run the `host_end` hooks, and cancel leftover background tasks."""
        for function in self._take_end_hooks():
            if isinstance(returned := function(), Awaitable):
                self._wait_for(returned)
        if (loop := self._loop) is not None:
            self._wait_for(cancel_other_tasks())
            self._pause()
            self._loop = None
            loop.close()

    async def end_async(self) -> None:
        """Run the `host_end` hooks on the running loop, without cancelling its tasks."""
        for function in self._take_end_hooks():
            await _run_hook(function)

    def _due(self, found: list[hooks.Hook], loop: asyncio.AbstractEventLoop | None) -> list[hooks.Hook]:
        """Return the hooks that still need setting up.

        `async` hooks are set up again when the event loop changes, because their connections are tied to one loop.
        """
        return [
            hook
            for hook in found
            if hook not in self._started
            or (inspect.iscoroutinefunction(hook.function) and self._started[hook] is not loop)
        ]

    def _take_end_hooks(self) -> list[Callable[[], object]]:
        started, self._started = self._started, {}
        return [hook.function for hook in reversed(started) if hook.kind == "host_end"]

    def _wait_for(self, awaitable: Awaitable[_T]) -> _T:
        with self._lock, _loop_paused():
            loop = self._loop = self._loop or new_loop()
            self._pause()
            try:
                return loop.run_until_complete(_run_call(awaitable))
            finally:
                self._thread = threading.Thread(target=loop.run_forever, name="serfmp testing", daemon=True)
                self._thread.start()

    def _pause(self) -> None:
        if self._loop is not None and self._thread is not None and self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()


@contextmanager
def _loop_paused() -> Iterator[None]:
    """Temporarily hide this thread's running event loop, to allow nested loops and Django database calls."""
    loop = asyncio._get_running_loop()  # noqa: SLF001  asyncio exports these four for other event loops
    task = asyncio.current_task() if loop else None
    if task:
        asyncio._leave_task(task.get_loop(), task)  # noqa: SLF001
    asyncio._set_running_loop(None)  # noqa: SLF001
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)  # noqa: SLF001
        if task:
            asyncio._enter_task(task.get_loop(), task)  # noqa: SLF001


def _returning(result: object) -> Function:
    return lambda _event: result


async def _run_hook(function: Callable[[], object]) -> None:
    with _loop_paused():
        returned = function()
    if isinstance(returned, Awaitable):
        await returned


async def _run_call(awaitable: Awaitable[_T]) -> _T:
    scope = Scope()
    try:
        return await scope.run(awaitable)
    except BaseException:
        await scope.cancel()
        raise
    finally:
        scope.is_open = False


def _find_hooks(function: Function) -> list[hooks.Hook]:
    """Return the hooks declared in a handler's package, or in packages that its module imports from.

    Other hooks are excluded because a test may import several handler modules, while a handler process imports one.
    """
    own = getattr(function, "__module__", None) or ""
    variables = getattr(inspect.unwrap(function), "__globals__", None) or getattr(sys.modules.get(own), "__dict__", {})
    used = {own}
    for value in list(variables.values()) if hooks.declared else ():
        if isinstance(value, ModuleType):
            used.add(value.__name__)
        elif inspect.isfunction(value) or inspect.isclass(value):
            used.add(value.__module__)
    packages = {name.partition(".")[0] for name in used}
    return [hook for hook in hooks.declared.values() if hook.module.partition(".")[0] in packages]
