"""Which worker process runs which event handler."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from serfmp.agent.roles import ROLES
from serfmp.model.events import EventKind
from serfmp.model.run_policy import Order

if TYPE_CHECKING:
    from collections.abc import Sequence

    from serfmp.model.handler_specs import HandlerSpec

REMEMBERED: Final = 4096
"""Maximum number of handlers whose worker is remembered, including removed ones."""


class HandlerAssignment:
    """Divides the handlers evenly among up to `workers` processes.

    A handler stays on its worker across reloads, even if it is edited, or removed and added again: its old runs may
    still be queued there.

    These kinds of handlers share one worker: those with order `agent`, because their runs must not overlap; those that
    get queries, because a failure is reported only when no other handler of the query can respond; `value` handlers;
    and Python handlers that share a process. A handler that changes to one of these kinds moves to the shared worker.

    Worker 0 also runs health checks. With `orchestration`, it is the shared worker, because it runs rollouts, which
    call query handlers, and records which key-value writes were handled.
    """

    def __init__(self, workers: int, *, orchestration: bool = False) -> None:
        self._workers = workers
        self._indexes: dict[str, int] = {}
        """Worker index by handler identity, least recently assigned first."""
        self._shared_index = 0 if orchestration else None
        self.handlers: dict[str, list[HandlerSpec]] = {}
        """The handlers of each worker, by worker name. A worker keeps its entry after losing its last handler."""

    @property
    def has_had_handlers(self) -> bool:
        """Whether any handler was ever assigned. The runs of a removed handler may still be queued."""
        return bool(self._indexes)

    def add_first_worker(self) -> None:
        """Ensure that worker 0 runs, even without handlers."""
        self.handlers.setdefault(ROLES["worker"].process_name(0), [])

    def assign(self, specs: Sequence[HandlerSpec]) -> dict[str, list[HandlerSpec]]:
        """Assign `specs` to workers, replacing all previous handlers. Return the handlers by worker name."""
        if former := [spec for handlers in self.handlers.values() for spec in handlers]:
            from serfmp.events.handlers.succession import find_predecessors  # an agent without handlers never needs it

            predecessors = find_predecessors(former, specs)
            self._indexes |= {identity: self._indexes[old] for identity, old in predecessors.items()}
        self.handlers = {name: [] for name in self.handlers}
        if self._shared_index is None and (shared := [spec for spec in specs if _shares_worker(spec)]):
            self._shared_index = self._indexes.get(shared[0].identity, 0)
        load = Counter(self._known_index(spec) for spec in specs)
        for spec in specs:
            index = self._known_index(spec)
            if index is None:
                index = min(range(self._workers), key=load.__getitem__)
                load[index] += 1
            self._indexes.pop(spec.identity, None)
            self._indexes[spec.identity] = index
            self.handlers.setdefault(ROLES["worker"].process_name(index), []).append(spec)
        while len(self._indexes) > max(REMEMBERED, len(specs)):
            del self._indexes[next(iter(self._indexes))]
        return self.handlers

    def _known_index(self, spec: HandlerSpec) -> int | None:
        return self._shared_index if _shares_worker(spec) else self._indexes.get(spec.identity)


def _shares_worker(spec: HandlerSpec) -> bool:
    kinds = {None, EventKind.QUERY, EventKind.VALUE}
    if spec.queue.order is Order.AGENT or spec.run.shares_process:
        return True
    return any(pattern.kind in kinds for pattern in spec.patterns)
