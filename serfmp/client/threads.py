"""Starts and stops the clients' background threads.

These threads run inside the user's program, so they follow three rules:

- They block signals. The kernel delivers a signal to any thread that accepts it, so SIGTERM could otherwise kill a
  program that has blocked it in all of its own threads.
- They do not delay the program's exit. Threads cannot run during interpreter shutdown, so none is started or joined
  then.
- They do not survive a fork. gevent and eventlet replace threads with greenlets, which would survive and keep polling
  sockets that the child has closed. So the child kills each of these greenlets by raising an exception in it.
"""

from __future__ import annotations

import _thread
import os
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from serfmp.client.forks import FORKS, LeftBehind
from serfmp.client.waiting import Waiters
from serfmp.system.signal_mask import block_process_signals, set_signal_mask


class ClientThread:
    """A restartable background thread. Any thread, signal handler or finalizer may call `start` and `join`.

    Only a thread with a `name` appears in `threading.enumerate`. A thread that logs needs a name.
    """

    def __init__(self, name: str = "") -> None:
        self._name = name
        self._reset()
        FORKS.threads.add(self)

    def _reset(self) -> None:
        self._running = _thread.allocate_lock()
        """Held by the running background thread. A duplicate thread that cannot acquire it exits immediately."""
        self._joiners = Waiters()
        self._ident: int | None = None
        self._named: threading.Thread | None = None
        self._greenlet: Any = None
        self._program_mask: Iterable[int] | None = None

    @property
    def is_current(self) -> bool:
        """Whether the caller is running in this background thread. A fork resets this to False in the child."""
        return self._ident == _thread.get_ident()

    def start(self, work: Callable[[], None], is_needed: Callable[[], object]) -> None:
        """Call `work` in the background while `is_needed()` is true, unless the thread is already running."""
        if not (self._running.locked() or sys.is_finalizing()):
            # `Thread.start` waits for an `Event`, whose lock an exception from a signal handler could leave held.
            _thread.start_new_thread(self._begin, (partial(self._run, work, is_needed), os.getpid()))

    def _begin(self, run: Callable[..., None], pid: int) -> None:
        if (greenlet := _current_greenlet()) is not None:  # it shares the signal mask with the program
            if pid == os.getpid():
                with suppress(LeftBehind):
                    run(greenlet=greenlet)
            return
        self._program_mask = block_process_signals()
        if self._name:
            with suppress(RuntimeError):  # the process has reached its limit of threads, so use this one
                threading.Thread(target=partial(run, is_named=True), name=self._name, daemon=True).start()
                return
        run()

    def _run(
        self, work: Callable[[], None], is_needed: Callable[[], object], *, greenlet: Any = None, is_named: bool = False
    ) -> None:
        running = self._running  # a fork replaces the attribute
        # `start` can be called just before the lock is released, so look again afterwards.
        while is_needed() and running.acquire(False):
            try:
                self._ident, self._greenlet = _thread.get_ident(), greenlet
                self._named = threading.current_thread() if is_named else None
                work()
            finally:
                self._ident = self._greenlet = None
                running.release()
                self._joiners.wake()

    def call_program(self, callback: Callable[[], None]) -> None:
        """Run a user callback with the program's signal mask, so that its subprocesses do not inherit ours."""
        if self._program_mask is None:
            callback()
            return
        set_signal_mask(self._program_mask)
        try:
            callback()
        finally:
            block_process_signals()

    def join(self, limit_s: float) -> None:
        """Wait up to `limit_s` seconds for the thread, which the caller has told to finish."""
        if self.is_current or sys.is_finalizing():
            return
        if (named := self._named) is None:
            self._joiners.wait(lambda: not self._running.locked(), limit_s)
        elif named.ident != _thread.get_ident():  # a finalizer can run in it after the work
            named.join(limit_s)

    def disown(self) -> None:
        """Discard the thread in a forked child, and kill its greenlet.

        Raise `LeftBehind` if called from that greenlet.
        """
        greenlet = self._greenlet
        self._reset()
        if greenlet is None:
            return
        library = sys.modules["greenlet"]
        if greenlet is library.getcurrent():
            raise LeftBehind
        with suppress(ValueError, library.error):  # it belonged to another real thread, and is gone with that
            # A greenlet that ends switches to its parent. The event loop must not run in the middle of a fork.
            greenlet.parent = library.getcurrent()
            library.greenlet.throw(greenlet, LeftBehind)


def _current_greenlet() -> Any:
    """Return the greenlet that gevent or eventlet has started in place of a thread; None in a real thread."""
    # Another thread may be in the middle of importing the module.
    current = getattr(sys.modules.get("greenlet"), "getcurrent", lambda: None)()
    return None if current is None or current.parent is None else current


def are_threads_disabled() -> bool:
    """Return whether this is a uWSGI process with threads disabled, the default before uWSGI 2.0.27."""
    return not getattr(sys.modules.get("uwsgi"), "has_threads", True)
