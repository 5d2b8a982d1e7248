"""Defines `WorkerPart`, the interface through which a feature plugs into a worker process.

`serfmp.features` determines which plug-ins each worker loads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from serfmp.events.handlers.dispatcher import Dispatcher
    from serfmp.events.handlers.ledger import Ledger
    from serfmp.events.handlers.runner import Runner
    from serfmp.model.events import QueryReceived
    from serfmp.model.handler_runs import RunCounts, RunHandler
    from serfmp.model.handler_specs import HandlerEvent, HandlerSpec
    from serfmp.process import frames
    from serfmp.process.child import Child
    from serfmp.process.detector_channel import DetectorChannel
    from serfmp.process.table_copy import TableReceiver


class WorkerAccess(NamedTuple):
    """The worker's components that a `WorkerPart` may use."""

    child: Child
    detector: DetectorChannel
    ledger: Ledger
    dispatcher: Dispatcher
    runner: Runner
    parts: Mapping[type, Any]
    """The `WorkerPart` instances created so far, by class."""
    subscribe: Callable[[], None] = lambda: None
    """Tells the detector which tables and membership updates the worker needs.

    A `WorkerPart` must call this after changing its `tables` or `on_frame`, except during a reload.
    """


class WorkerPart:
    """A feature's plug-in for a worker. It is created at startup or by a reload, and lives until the worker exits."""

    tables: Sequence[TableReceiver] = ()
    """The detector tables that this plug-in subscribes to. `change_handlers` may replace the list."""
    on_frame: Callable[[frames.Frame], None] | None = None
    """Callback for membership changes and for responses to the worker's queries."""
    queries: Mapping[str, Callable[[QueryReceived], None]] = {}
    """Functions that handle queries instead of the configured handlers, by query name."""

    def __init__(self, worker: WorkerAccess) -> None:
        """Initialize this worker extension from the current configuration and handlers."""

    def configure(self) -> None:
        """Apply a configuration change."""

    def change_handlers(self) -> None:
        """Apply a change to the worker's handlers."""

    def find_last_event(self, _spec: HandlerSpec, _question: RunHandler, /) -> HandlerEvent | None:
        """Return the event that `serfmp handlers run` should replay, if this plug-in stores one."""
        return None

    def complete_event(self, event: HandlerEvent, /) -> HandlerEvent:
        """Fill in details, such as service instances, for a manually triggered event. May raise `UserError`."""
        return event

    def count_backlog(self, _identity: str, /) -> RunCounts | None:
        """Count the runs of a handler that this feature has yet to submit; None if it keeps no backlog."""
        return None

    def cancel_backlog(self, _identity: str, /, *, keeps_queue: bool) -> None:
        """Drop a handler's runs that have not reached the dispatcher yet. With `keeps_queue`, drop only retries.

        The dispatcher then cancels the runs that it already has.
        """

    def list_unapplied(self, _identity: str, /) -> list[str]:
        """Return the events, such as `value:KEY`, that a handler missed because of cancelled runs."""
        return []

    def wind_down(self) -> None:
        """Begin no new work, because the agent is about to stop. This can be called more than once."""

    def stop(self) -> None:
        """End the work that continued after `wind_down`, because the agent is shutting down."""

    @property
    def is_saving(self) -> bool:
        """Whether a write to disk is in progress. A stopping worker waits for it."""
        return False
