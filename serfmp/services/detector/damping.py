"""Decides when to skip flap damping, which keeps a repeatedly failing service marked as down for a while.

The worker applies damping (`serfmp.services.health`), but this decision needs the detector's member list. A service's
failure history is cleared in two cases:

* No other node has a usable instance. The cause is probably shared, and damping would prolong the outage. With their
  histories cleared, the remaining instances are not held down when the first one recovers.
* The node or any of its services is drained or was just undrained, so the stop was probably deliberate.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from serfmp.detector.serf.member_table import Members
from serfmp.detector.swim.context import Context
from serfmp.model.services.instances import TAG_PREFIX, read_instances
from serfmp.wire.tags import decode_tags


class Damping:
    """Answers `DampingRequest`: decides which local services are exempt from flap damping."""

    def __init__(self, context: Context, members: Members) -> None:
        self._context = context
        self._members = members
        self._requested_at = -math.inf

    def note_drain_request(self) -> None:
        """Reset flap damping. Every drain or undrain request does this, even if the node was not drained."""
        self._requested_at = self._context.now

    def find_excused(
        self, fall_ages: Mapping[str, float], names: Mapping[str, str], *, is_drained: bool
    ) -> tuple[str, ...]:
        """Return the IDs of failing instances that should not be held down for flapping.

        `names` maps IDs to services.
        """
        since_request = self._context.now - self._requested_at
        return tuple(
            id
            for id, age in fall_ages.items()
            if is_drained or age >= since_request or not self._passes_elsewhere(names.get(id, id))
        )

    def _passes_elsewhere(self, service: str) -> bool:
        tag, own = (TAG_PREFIX + service).encode(), self._context.config.node
        for row in self._members:
            record = self._members.records.get(row.name, b"")
            # Decoding the tags of all members would take much longer.
            if row.name != own and (tag in row.meta or record):
                instances = read_instances(row.name, "", row.status.label, decode_tags(row.meta), record)
                if any(instance.service == service and instance.state.is_usable for instance in instances):
                    return True
        return False
