"""Registrations, service watches and value mirrors for asyncio. They use the same background threads as `Client`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Self

from serfmp.client.asyncio_threads import run_in_thread, start_thread
from serfmp.client.base_watch import StateWatch
from serfmp.client.held_registration import BaseRegistration, RegistrationLink
from serfmp.client.link import Link, LinkT
from serfmp.client.service_watch import BaseServiceWatch, WatchLink
from serfmp.client.value_mirror import BaseValueMirror, MirrorLink
from serfmp.client.waiting import Waiters


async def wait_until(waiters: Waiters, condition: Callable[[], bool], limit_s: float | None) -> bool:
    """Wait like `Waiters.wait`, without blocking the event loop."""
    changed = asyncio.Event()
    wake = partial(asyncio.get_running_loop().call_soon_threadsafe, changed.set)
    waiters.callbacks.add(wake)
    try:
        async with asyncio.timeout(limit_s):
            while not condition():
                await changed.wait()
                changed.clear()
    except TimeoutError:
        return False
    finally:
        waiters.callbacks.discard(wake)
    return True


async def start_link(link: Link) -> None:
    """Start a link like `Link.start`, without blocking the event loop."""
    try:
        await run_in_thread(link.start)
    except asyncio.CancelledError:
        link.stop()  # `link.start` is still running in its thread
        raise


class _Started:
    """A mixin that starts the object's background connection on the first `await` or `async with`."""

    _link: Any
    """The background connection. Classes that use this mixin determine its exact `Link` type."""
    _is_started = False

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if not self._is_started:
            self._is_started = True
            await start_link(self._link)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Deregister the instance or stop the watch, as leaving the `async with` block does."""
        self._link.stop()
        await run_in_thread(self._link.close)


class AsyncRegistration(BaseRegistration, _Started):
    """The asyncio `Registration`. Await it or use `async with` to register the instance."""

    def __init__(self, link: RegistrationLink) -> None:
        super().__init__(link)
        self._turn = asyncio.Lock()
        self._sending: Future[bool] | None = None

    async def heartbeat(self, state: str = "passing", output: str = "", *, check: str = "") -> bool:
        """Update a TTL check. Return False if the agent is unreachable. See `Registration.heartbeat`."""
        async with self._turn:
            # The thread of a cancelled call keeps running, and its state must not overwrite this one.
            if self._sending is not None and not self._sending.done():
                with suppress(Exception):
                    await asyncio.wrap_future(self._sending)
            self._sending = start_thread(self._link.heartbeat, state, output, check)
            return await asyncio.wrap_future(self._sending)


class _AsyncStateWatch(StateWatch[LinkT], _Started):
    """A `StateWatch` whose `wait` is a coroutine."""

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        self._note_change()  # the initial state does not count as a change
        return self

    async def wait(self, limit_s: float | None = None) -> bool:
        """Wait for a change since the last `wait`, and return True. Return False on timeout or after `close`."""
        return await wait_until(self._link.waiters, self._expect_change(), limit_s) and self._note_change()


class AsyncServiceWatch(BaseServiceWatch, _AsyncStateWatch[WatchLink]):
    """The asyncio `ServiceWatch`. Await it or use `async with` to start watching."""


class AsyncValueMirror(BaseValueMirror, _AsyncStateWatch[MirrorLink]):
    """A `ValueMirror` for `async with` or `await`."""
