"""Synchronization primitives that are safe against `KeyboardInterrupt` and other exceptions from signal handlers.

The classes of `threading` are written in Python, and such an exception can leave their locks held. This module uses
only the C locks of `_thread`, so signal handlers and finalizers may call it at any time.
"""

from __future__ import annotations

import _socket
import _thread
import math
import select
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from serfmp.system.terminal import LONGEST_WAIT_S

_DAY_S: Final = 86400.0
"""Maximum timeout that is passed to `poll`, whose milliseconds overflow after 24 days."""

_RAISING_MODULES: Final = ("serfmp.", "ssl", "socket", "gevent.", "eventlet.")
"""Prefixes of the modules that raise real socket errors, as opposed to errors from a signal handler."""


def deadline_after(limit_s: float | None) -> float:
    """Return the monotonic time at which a time limit ends. None is no limit."""
    return math.inf if limit_s is None else time.monotonic() + limit_s


class Waiters:
    """A lock-free condition variable: threads and tasks recheck their conditions whenever `wake` is called."""

    def __init__(self) -> None:
        self.callbacks: set[Callable[[], object]] = set()

    def wake(self) -> None:
        """Make all waiters recheck their conditions. Call this after changing the state."""
        for callback in tuple(self.callbacks):
            with suppress(RuntimeError):  # the waiter is awake already, or its event loop is closed
                callback()

    def wait(self, condition: Callable[[], object], limit_s: float | None) -> bool:
        """Wait until a condition holds. Return False after `limit_s` seconds."""
        until, lock = deadline_after(limit_s), _thread.allocate_lock()
        lock.acquire()
        try:
            self.callbacks.add(lock.release)
            while not condition():
                if (left := until - time.monotonic()) <= 0:
                    return False
                if sys.is_finalizing():  # no thread is left to release the lock, and Python 3.15 refuses to wait for it
                    time.sleep(min(left, LONGEST_WAIT_S))
                else:
                    lock.acquire(True, min(left, LONGEST_WAIT_S))
            return True
        finally:
            self.callbacks.discard(lock.release)


class Waker:
    """A socket pair that lets any thread wake the one thread that is waiting for I/O."""

    def __init__(self) -> None:
        if hasattr(_socket, "socketpair"):
            self._reader, self._writer = _socket.socketpair()
        else:
            import socket  # only on Windows, because it would slow down commands

            self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._lock = _thread.RLock()
        """Prevents `wake` from writing to a descriptor that was just closed and reused."""

    def wake(self) -> None:
        """Make the current or the next `wait` return."""
        with self._lock:
            try:
                self._writer.send(b"\0")
            except OSError as error:  # full or closed
                raise_if_from_handler(error)

    def wait(self, descriptors: Sequence[int], limit_s: float | None) -> None:
        """Block until a descriptor is readable, `wake` is called, or `limit_s` seconds pass."""
        # Only background threads wait here. They handle no signals, so they need not wake after `LONGEST_WAIT_S`.
        _poll([self._reader.fileno(), *descriptors], _DAY_S if limit_s is None else limit_s)
        with suppress(OSError):
            self._reader.recv(4096)

    def close(self) -> None:
        """Close the sockets."""
        with self._lock:
            self._reader.close()
            self._writer.close()

    def disown(self) -> None:
        """Close the sockets in a forked child. Replace `_lock` first, as a parent thread may have held it."""
        self._lock = _thread.RLock()
        self.close()


def wait_readable(descriptors: Sequence[int], limit_s: float) -> bool:
    """Return whether a descriptor is readable within `limit_s` seconds, or within `LONGEST_WAIT_S` if that is less."""
    return _poll(descriptors, min(limit_s, LONGEST_WAIT_S))


def _poll(descriptors: Sequence[int], limit_s: float) -> bool:
    limit_s = min(max(limit_s, 0.0), _DAY_S)
    if not hasattr(select, "poll"):
        return bool(select.select(descriptors, (), (), limit_s)[0])
    # `select` fails for descriptors above 1023, which servers have, and epoll is shared with forked children.
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLIN)  # type: ignore[attr-defined, unused-ignore]  # not on Windows
    return bool(poller.poll(limit_s * 1000))


def raise_if_from_handler(error: Exception) -> None:
    """Re-raise `error` if a signal handler, not a socket, raised it.

    For example, a program limits a job with `signal.alarm`, and its handler raises `TimeoutError`. If the alarm comes
    while the client reads, that looks like the socket's own timeout. The client would swallow it and go on waiting, so
    the job would never end. Only the innermost frame of the traceback tells the two apart.
    """
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    module = "" if trace is None else trace.tb_frame.f_globals.get("__name__", "")
    if isinstance(error, OSError) and error.errno is None and not module.startswith(_RAISING_MODULES):
        raise error
