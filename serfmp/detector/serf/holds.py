"""Decides when a flapping service of the local node must not be held down (`serfmp.services.health`).

The worker has no copy of the members, so it asks while a service is down after a fall. The falls are forgotten:

* if no other instance passes. The cause is then likely one that all share, and a hold would prolong the outage.
  Forgetting also keeps the first instance that returns from holding the others down.
* during a drain, because the service is stopped on purpose then, and after `undrain`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from serfmp.detector.serf.member_table import Members
from serfmp.detector.swim.context import Context
from serfmp.services.instances import TAG_PREFIX, ServiceState, read_instances
from serfmp.wire.tags import decode_tags


class Holds:
    """Answers `HoldRequest`."""

    def __init__(self, context: Context, members: Members) -> None:
        self._context = context
        self._members = members
        self._requested_at = -math.inf

    def note_drain_request(self) -> None:
        """Excuse all falls until now. So `undrain` ends a hold also if the node was not drained."""
        self._requested_at = self._context.now

    def find_excused(self, fall_ages: Mapping[str, float], *, is_drained: bool) -> tuple[str, ...]:
        """Return the services whose falls do not count."""
        since_request = self._context.now - self._requested_at
        return tuple(
            service
            for service, age in fall_ages.items()
            if is_drained or age >= since_request or not self._passes_elsewhere(service)
        )

    def _passes_elsewhere(self, service: str) -> bool:
        key, own = (TAG_PREFIX + service).encode(), self._context.config.node
        return any(
            instance.service == service and instance.state is ServiceState.PASSING
            for row in self._members
            if key in row.meta and row.name != own  # decoding the tags of all members would take much longer
            for instance in read_instances(row.name, "", row.status.label, decode_tags(row.meta))
        )
