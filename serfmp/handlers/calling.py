"""Calls a handler inside its `around_call` hooks, both in handler processes and in tests.

Synchronous hooks are outermost, and run outside any event loop: Django refuses database calls inside a loop. `async`
hooks are the inner ones, and run in the task of the call, so that they can use `asyncio.timeout`.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from typing import Any

from serfmp.handlers.arguments import Event, to_output
from serfmp.handlers.hooks import Hook

Function = Callable[[Any], object]
Wait = Callable[[Awaitable[bytes]], bytes]
"""Runs the asynchronous part of a call on an event loop, and returns its result."""


class Caller:
    """Calls the handlers of one module inside its `around_call` hooks."""

    def __init__(self, hooks: Iterable[Hook]) -> None:
        around = [hook.function for hook in hooks if hook.kind == "around_call"]
        self._blocking = [contextmanager(one) for one in around if not inspect.isasyncgenfunction(one)]
        self._asynchronous = [asynccontextmanager(one) for one in around if inspect.isasyncgenfunction(one)]

    def call(self, function: Function, event: Event, wait: Wait) -> bytes:
        """Call a handler wrapped in its `around_call` hooks, and return its response."""
        if not self._blocking:
            return self._call_inside(function, event, wait)
        with self.blocking_hooks(event):
            return self._call_inside(function, event, wait)
        return b""  # a hook has caught the exception

    @contextmanager
    def blocking_hooks(self, event: Event) -> Iterator[None]:
        """Wrap a `with` block in the synchronous `around_call` hooks."""
        with ExitStack() as stack:
            for hook in self._blocking:
                stack.enter_context(hook(event))
            yield

    def is_asynchronous(self, function: Function) -> bool:
        """Return whether the handler or any hook is declared `async`, so that the call needs an event loop."""
        return bool(self._asynchronous) or inspect.iscoroutinefunction(function)

    async def call_in_task(self, function: Function, event: Event) -> bytes:
        """Call a handler wrapped in its asynchronous `around_call` hooks, and return its response."""
        async with AsyncExitStack() as stack:
            for hook in self._asynchronous:
                await stack.enter_async_context(hook(event))
            return await _finish(event, function(event))
        return b""  # a hook has caught the exception

    def _call_inside(self, function: Function, event: Event, wait: Wait) -> bytes:
        if self._asynchronous:
            return wait(self.call_in_task(function, event))
        returned = function(event)
        if returned is None:  # the most common result, so skip the slow `Awaitable` check
            return b""
        return wait(_finish(event, returned)) if isinstance(returned, Awaitable) else to_output(event, returned)


async def _finish(event: Event, returned: object) -> bytes:
    return to_output(event, await returned if isinstance(returned, Awaitable) else returned)
