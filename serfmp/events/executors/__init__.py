"""How a run happens. There is one executor for each kind of `HandlerSpec.action`.

An executor only starts and stops runs. Order, retries, timeouts and results are the same for all of them.
"""

from collections.abc import Callable, Collection
from typing import Protocol, runtime_checkable

from serfmp.errors import SerfmpError
from serfmp.events.handlers.invocation import Invocation
from serfmp.events.handlers.results import Result
from serfmp.model.handler_specs import HandlerSpec


class ShortageError(SerfmpError):
    """The host lacks descriptors, processes or memory for any run. A later attempt may succeed."""


class StartError(SerfmpError):
    """The run has failed before it began, for example because its program is missing."""


class Run(Protocol):
    """A run that has not ended."""

    pid: int
    """Its process, which leads a process group; 0 if it has none."""

    def progress(self) -> Result:
        """Return the output and the duration until now."""

    def stop(self, grace: float, reason: str, /) -> None:
        """Ask the run to end, and force it after `grace` seconds. `reason` follows its name in the log."""


@runtime_checkable
class DetachableRun(Protocol):
    """A `Run` whose work outlasts the agent."""

    has_id: bool
    """Whether the next agent can follow the run, so that this agent need not wait for it."""

    def detach(self) -> None:
        """End the run at once, and let its work go on."""


@runtime_checkable
class SuspendableRun(Protocol):
    """A `Run` whose processes have the agent's terminal."""

    def is_suspended(self) -> bool:
        """Return whether a signal has suspended one of its processes."""


class PreparedRun:
    """Base of a `Run` that may have to wait for its process. The wait does not count for its timeout."""

    def __init__(self) -> None:
        self.on_begin: list[Callable[[], None]] | None = []
        """Called when its work begins; None once it has begun."""


def after_begin(run: Run, callback: Callable[[], None]) -> None:
    """Call `callback` when the work of a run begins: at once for most runs, and never if the run ends before."""
    if isinstance(run, PreparedRun) and run.on_begin is not None:
        run.on_begin.append(callback)
    else:
        callback()


class Executor(Protocol):
    """Starts runs. No method blocks."""

    def start(self, invocation: Invocation, on_end: Callable[[Result], None]) -> Run:
        """Start a run, or raise `ShortageError` or `StartError`. Call `on_end` once, but not before returning."""

    def retain(self, specs: Collection[HandlerSpec]) -> None:
        """Prepare for these handlers, and release what is kept for others. There are none when the worker stops.

        It is called after each change and every second, because runs of other handlers may end later.
        """


@runtime_checkable
class LoadingExecutor(Protocol):
    """An `Executor` that loads handlers ahead of their first run."""

    def is_loading(self, spec: HandlerSpec) -> bool:
        """Return whether the loading of a handler has yet to succeed or fail."""
