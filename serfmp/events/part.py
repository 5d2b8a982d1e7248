"""The seam between a worker and a feature. `serfmp.features` says which parts a worker has."""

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
    """What a part may use of its worker."""

    child: Child
    detector: DetectorChannel
    ledger: Ledger
    dispatcher: Dispatcher
    runner: Runner
    parts: Mapping[type, Any]
    """The parts that were created before this one, by class."""
    subscribe: Callable[[], None] = lambda: None
    """Follows a change of a part's `tables` and `on_frame` that no reload has caused."""


class WorkerPart:
    """A feature's part of a worker. It is created at the start or by a reload, and stays until the worker ends."""

    tables: Sequence[TableReceiver] = ()
    """The copies of the detector's tables that the part needs. They may change in `change_handlers`."""
    on_frame: Callable[[frames.Frame], None] | None = None
    """Gets the changes of the member table, and the responses to the worker's queries."""
    queries: Mapping[str, Callable[[QueryReceived], None]] = {}
    """Functions that take the queries with these names, in the place of handlers."""

    def __init__(self, worker: WorkerAccess) -> None:
        """Begin with the present configuration and handlers."""

    def configure(self) -> None:
        """Follow a change of the configuration."""

    def change_handlers(self) -> None:
        """Follow a change of the worker's handlers."""

    def find_last_event(self, _spec: HandlerSpec, _question: RunHandler, /) -> HandlerEvent | None:
        """Return the event that `serfmp handlers run` repeats for a handler, if the part has one."""
        return None

    def complete_event(self, event: HandlerEvent, /) -> HandlerEvent:
        """Return the event that `serfmp handlers run` has named, with what only the part knows. Raise `UserError`."""
        return event

    def count_backlog(self, _identity: str, /) -> RunCounts | None:
        """Return the runs of a handler that the part has yet to submit, if it keeps any."""
        return None

    def cancel_backlog(self, _identity: str, /, *, keeps_queue: bool) -> None:
        """Drop the runs of `count_backlog`, or only its retries. The dispatcher cancels the submitted runs next."""

    def list_unapplied(self, _identity: str, /) -> list[str]:
        """Return the events, such as `value:KEY`, whose state a handler lacks because its runs were cancelled."""
        return []

    def stop(self) -> None:
        """Begin no further work, because the agent stops."""

    @property
    def is_saving(self) -> bool:
        """Whether something is on its way to the disk. A stopping worker waits for that."""
        return False
