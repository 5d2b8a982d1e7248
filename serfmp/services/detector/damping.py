"""Decides when to skip flap damping, which keeps a repeatedly failing service marked as down for a while.

The worker applies damping (`serfmp.services.health`), but this decision needs the detector's member list. A service's
failure history is cleared in two cases:

* No other instance is usable, on any node. The cause is probably shared, and damping would prolong the outage. With
  their histories cleared, the remaining instances are not held down when the first one recovers.
* The service or its node is drained, or a drain was just requested or ended, so the stop was probably deliberate.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from serfmp.detector.serf.member_table import Members
from serfmp.detector.swim.context import Context
from serfmp.model.owned_tags import Drain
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
        self, fall_ages: Mapping[str, float], names: Mapping[str, str], drains: Collection[Drain]
    ) -> tuple[str, ...]:
        """Return the IDs of failing instances that should not be held down for flapping.

        `names` maps IDs to services.
        """
        since_request = self._context.now - self._requested_at
        # A drain with an owner is that of a rollout, which may also restart services that it has not drained.
        is_all_drained = any(drain.owner or not drain.service for drain in drains)
        drained = {drain.service for drain in drains}

        def is_excused(id: str) -> bool:
            service = names.get(id, id)
            is_deliberate = is_all_drained or service in drained or fall_ages[id] >= since_request
            return is_deliberate or not self._has_usable_instance(service, fall_ages)

        return tuple(filter(is_excused, fall_ages))

    def _has_usable_instance(self, service: str, failing: Collection[str]) -> bool:
        """Return whether any instance is usable. The local ones in `failing` are not, even before that is announced."""
        tag, own = (TAG_PREFIX + service).encode(), self._context.config.node
        for row in self._members:
            record = self._members.records.get(row.name, b"")
            # Decoding the tags of all members would take much longer.
            if tag in row.meta or record:
                instances = read_instances(row.name, "", row.status.label, decode_tags(row.meta), record)
                others = (one for one in instances if row.name != own or one.id not in failing)
                if any(one.service == service and one.state.is_usable for one in others):
                    return True
        return False
