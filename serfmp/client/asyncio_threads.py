"""Runs the blocking steps of `AsyncClient` in threads of their own.

`asyncio.to_thread` would queue them behind the application's jobs, which may fill the default pool for longer than a
heartbeat's TTL. It would also skip a step, such as closing a connection, if the task were cancelled while it waited.
"""

import asyncio
import contextvars
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


def start_thread(function: Callable[..., T], *args: object) -> Future[T]:
    """Start `function(*args)` immediately, and return a future that cannot be cancelled."""
    if sys.is_finalizing():  # an unfinished task is being destroyed, and Python 3.11 would wait for the thread forever
        raise RuntimeError("cannot start a thread: the program is exiting")
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()
    context = contextvars.copy_context()

    def run() -> None:
        try:
            future.set_result(context.run(function, *args))
        except BaseException as error:  # noqa: BLE001  the awaiting task raises it
            future.set_exception(error)

    try:
        # A handler process is recycled if a failed call leaves a thread whose name does not begin with "asyncio".
        threading.Thread(target=run, name="asyncio call of serfmp", daemon=True).start()
    except RuntimeError:  # the process has reached its thread limit, but the pool may have an idle thread
        asyncio.get_running_loop().run_in_executor(None, run)
    return future


def run_in_thread(function: Callable[..., T], *args: object) -> asyncio.Future[T]:
    """Start `function(*args)` immediately, and return its awaitable result. It finishes even if that is cancelled."""
    return asyncio.wrap_future(start_thread(function, *args))
