"""What the results of `watch_service`, `watch_values` and `mirror_values` have in common.

A watch's background connection (`Link`) holds no reference to the watch. So an unused watch is garbage-collected, which
stops the connection.
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Generic, Self

from serfmp.client.link import Link, LinkT


class BaseWatch(Generic[LinkT]):
    """Base class of watches. It stops its background connection (`Link`) when it is garbage-collected."""

    def __init__(self, link: LinkT) -> None:
        self._link = link
        # A strong reference would keep a closed watch alive forever if its `on_change` refers to it.
        finalizer = weakref.finalize(self, _stop, weakref.ref(link))
        finalizer.atexit = False  # the program's own exit functions may still read the watch


def _stop(reference: Callable[[], Link | None]) -> None:
    if (link := reference()) is not None:
        link.stop()


class BlockingWatch(BaseWatch[LinkT]):
    """Base class of the watches that `Client` returns. Usable as a context manager."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop receiving updates. The last known data remains readable, and `doubt` marks it as stale."""
        self._link.close()


class StateWatch(BaseWatch[LinkT], ABC):
    """A watch that exposes the latest data rather than each change. Many threads or tasks can wait for an update."""

    def __init__(self, link: LinkT) -> None:
        super().__init__(link)
        self._seen = self._state()
        """The state as of the last wait."""

    @abstractmethod
    def _state(self) -> object:
        """Return a snapshot of the watch's visible state, for detecting changes."""

    def _expect_change(self) -> Callable[[], bool]:
        """Return a predicate that is true once the state differs from the last one seen, or the watch is closed."""
        seen = self._seen  # the first waiter to wake up replaces the attribute, and the others must wake up too
        return lambda: self._state() != seen or self._link.is_closed

    def _note_change(self) -> bool:
        """Mark the current state as seen. Return False if the watch is closed."""
        self._seen = self._state()
        return not self._link.is_closed


class BlockingStateWatch(StateWatch[LinkT], BlockingWatch[LinkT]):
    """A `StateWatch` whose `wait` blocks the calling thread."""

    def wait(self, limit_s: float | None = None) -> bool:
        """Wait until the data or `doubt` has changed since the last `wait`, and return True.

        Return False after `limit_s` seconds (None: no timeout), or if the watch is closed.
        """
        return self._link.waiters.wait(self._expect_change(), limit_s) and self._note_change()
