"""A handler process's event loop. It runs during `async` calls and between calls, and pauses during blocking calls.

This module is imported only for the first `async` function, because asyncio takes several megabytes.
"""

from __future__ import annotations

import asyncio
import os
import threading
import warnings
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, TypeVar

from serfmp.handlers.arguments import Interrupted
from serfmp.handlers.tasks import THREAD_NAME, Scope, cancel_other_tasks, track_everything
from serfmp.system.host_socket import IS_SOCKET

if TYPE_CHECKING:
    from serfmp.handlers.channel import Channel

_T = TypeVar("_T")


class ProcessLoop:
    """The asyncio event loop of a handler process. Call its methods only from the main thread."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._loop = track_everything(_choose_loop())
        asyncio.set_event_loop(self._loop)
        self._task: asyncio.Task[Any] | None = None
        """The task of the call or the hook that is running."""
        self._scope = Scope()
        self._is_interrupted = False
        self._has_message = False
        self._is_watching = False

    @property
    def has_tasks(self) -> bool:
        """Whether tasks are running in the background."""
        return bool(asyncio.all_tasks(self._loop))

    def owns(self, thread: threading.Thread) -> bool:
        """Return whether a thread belongs to the executor behind `asyncio.to_thread`."""
        return thread.name.startswith(THREAD_NAME)

    def receive(self) -> Any:
        """Run the loop until the worker sends a message, and return it as `Channel.receive` does."""
        if not IS_SOCKET:
            return self._loop.run_until_complete(self._loop.run_in_executor(None, self._channel.receive))
        if not self._is_watching:
            self._is_watching = True
            self._loop.add_reader(self._channel.descriptor, self._on_readable)
            # uvloop makes it non-blocking, so that writes would fail whenever the worker falls behind.
            os.set_blocking(self._channel.descriptor, True)  # type: ignore[attr-defined, unused-ignore]
        self._has_message = False
        while not self._has_message:  # users' code may stop the loop too
            self._loop.run_forever()
        return self._channel.receive()

    def run(self, awaitable: Awaitable[_T]) -> _T:
        """Run an `async` handler or hook to completion.

        Afterwards, call `keep` or `cancel` to deal with any background tasks that `awaitable` started.
        """
        self._scope, self._is_interrupted = Scope(), False
        task = asyncio.Task(self._run_and_stop(awaitable), loop=self._loop)
        self._task = task
        try:
            while not task.done():
                self._loop.run_forever()
            return task.result()
        except asyncio.CancelledError as error:
            if self._is_interrupted:
                raise Interrupted().with_traceback(error.__traceback__) from None
            raise
        except BaseException:
            # asyncio lets SystemExit of any task leave the loop.
            if task.done():
                task.exception()  # otherwise asyncio logs it as never retrieved
            else:
                self._scope.add(task)
            raise
        finally:
            self._task = None
            # The task's exception refers to this frame, and that cycle would keep the handler's local variables.
            # Clearing the traceback's frames instead would close a background task that the exception passed through.
            del task

    def keep(self) -> None:
        """Leave the last call's asyncio tasks running in the background."""
        self._scope.is_open = False

    def cancel(self, *, awaits_programs: bool) -> bool:
        """Cancel the tasks, timers and thread jobs that the last call started. Return False if any is still running.

        With `awaits_programs`, also wait for its asyncio subprocesses. The worker has sent them SIGTERM, and the
        exit of this process would close their pipes, so that SIGPIPE would end their cleanup.
        """
        scope = self._scope
        if not scope.is_open:  # a blocking call has failed
            return True
        try:
            has_ended = self.run(scope.cancel())
            if awaits_programs:
                self.run(scope.await_programs())
            return has_ended
        finally:
            self.keep()

    def interrupt(self) -> bool:
        """Cancel the running `async` call from a signal handler.

        Return False if cancellation cannot interrupt the code that is executing, so the signal handler must raise.
        """
        task, current = self._task, asyncio.current_task(self._loop)
        if task is None or current is task:
            return False
        self._is_interrupted = True
        self._loop.call_soon_threadsafe(task.cancel)
        return not self._scope.owns(current)

    def close(self) -> None:
        """Cancel all tasks, so that their `finally` blocks run."""
        self.run(cancel_other_tasks())

    async def _run_and_stop(self, awaitable: Awaitable[_T]) -> _T:
        # One iteration of the loop fewer than with `run_until_complete`, which makes up for the one between calls.
        try:
            return await self._scope.run(awaitable)
        finally:
            self._loop.stop()

    def _on_readable(self) -> None:
        if self._task is None:
            self._has_message = True
            self._loop.stop()
        else:
            # During a call, a readable socket means EOF, which would wake the loop continuously.
            self._is_watching = False
            self._loop.remove_reader(self._channel.descriptor)


def _choose_loop() -> asyncio.AbstractEventLoop:
    """Return the loop that the user's module used on import, since its clients are bound to it, or else a new loop."""
    try:
        # Python 3.12 and 3.13 warn if they have to make one, and later versions raise.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            loop = asyncio.get_event_loop()
    except RuntimeError:
        return asyncio.new_event_loop()
    # A thread of the module may run it.
    return asyncio.new_event_loop() if loop.is_closed() or loop.is_running() else loop
