"""Executors start and stop handler runs. There is one for each kind of `HandlerSpec.action`.

An executor only starts and stops runs. Order, retries, timeouts and results are the same for all of them.
"""

from collections.abc import Callable, Collection
from typing import Protocol, runtime_checkable

from serfmp.errors import SerfmpError
from serfmp.events.handlers.invocation import Invocation
from serfmp.events.handlers.results import Result
from serfmp.model.handler_specs import HandlerSpec


class ShortageError(SerfmpError):
    """No handler can start, because the host is out of file descriptors, processes or memory. A retry may succeed."""


class StartError(SerfmpError):
    """The run could not be started, for example because its program is missing."""


class Run(Protocol):
    """A handler execution in progress."""

    pid: int
    """The pid of the run's process group leader; 0 if the run has no process."""

    def progress(self) -> Result:
        """Return the output and elapsed time so far."""

    def stop(self, grace: float, reason: str, /) -> None:
        """Ask the run to stop, and kill it after `grace` seconds. `reason` is logged after the handler's name."""


@runtime_checkable
class DetachableRun(Protocol):
    """A `Run` whose work continues after the agent exits."""

    has_id: bool
    """Whether the agent can reattach to the run after a restart, so shutdown need not wait."""

    def detach(self) -> None:
        """Stop tracking the run and report its result immediately, but let its work continue."""


@runtime_checkable
class SuspendableRun(Protocol):
    """A `Run` that can tell whether its processes are suspended, as happens when they try to read from the terminal."""

    def is_suspended(self) -> bool:
        """Return whether any of the run's processes is suspended."""


class PreparedRun:
    """Base class for runs that wait for a free handler process before their timeout starts."""

    def __init__(self) -> None:
        self.on_begin: list[Callable[[], None]] | None = []
        """Callbacks to call when the run starts its work; None once it has started."""


def after_begin(run: Run, callback: Callable[[], None]) -> None:
    """Call `callback` when the run starts executing, usually immediately.

    A run aborted while waiting never calls it.
    """
    if isinstance(run, PreparedRun) and run.on_begin is not None:
        run.on_begin.append(callback)
    else:
        callback()


class Executor(Protocol):
    """Starts runs. No method blocks."""

    def start(self, invocation: Invocation, on_end: Callable[[Result], None]) -> Run:
        """Start a run, or raise `ShortageError` or `StartError`. Call `on_end` once, but not before returning."""

    def retain(self, specs: Collection[HandlerSpec]) -> None:
        """Prepare for these handlers, and release the resources of all others. `specs` is empty at shutdown.

        It is called when the handlers change, and every second, because removed handlers may still be running.
        """


@runtime_checkable
class LoadingExecutor(Protocol):
    """An `Executor` that loads handlers ahead of their first run."""

    def is_loading(self, spec: HandlerSpec) -> bool:
        """Return whether a handler is still being loaded."""
