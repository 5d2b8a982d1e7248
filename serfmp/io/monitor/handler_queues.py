"""Combines the workers' metrics about handler queues into agent-wide gauges.

Handlers with the same command share a metric label, even across workers. Every handler has its own queue limit, so the
gauge shows the fullest queue rather than the sum. A gauge is deleted when its handler is removed or renamed.
"""

from serfmp.model.handler_runs import (
    FAILURES_GAUGE,
    QUEUE_LIMIT_GAUGE,
    QUEUE_SIZE_GAUGE,
    STATE_GAUGE,
    QueueDepth,
    to_gauges,
)


class HandlerQueues:
    """Tracks the state of the handler queues in each worker, and computes gauges for the whole agent."""

    def __init__(self) -> None:
        self._depths: dict[str, list[QueueDepth]] = {}
        self._names: set[str] = set()

    def combine(self, worker: str, gauges: dict[str, float]) -> set[str]:
        """Replace a worker's values in `gauges` with agent-wide values.

        Return the names of gauges that no worker reports any more.
        """
        labels = [name.removeprefix(QUEUE_SIZE_GAUGE) for name in gauges if name.startswith(QUEUE_SIZE_GAUGE)]
        prefixes = QUEUE_SIZE_GAUGE, QUEUE_LIMIT_GAUGE, STATE_GAUGE, FAILURES_GAUGE
        self._depths[worker] = [QueueDepth(label, *(gauges[one + label] for one in prefixes)) for label in labels]
        combined = to_gauges(depth for depths in self._depths.values() for depth in depths)
        gauges |= {name: value for name, value in combined.items() if name in gauges}
        gone, self._names = self._names - combined.keys(), set(combined)
        return gone
