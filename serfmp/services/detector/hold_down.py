"""Decides when to skip hold-down, which keeps a repeatedly failing service marked as down for a while.

The worker applies hold-down (`serfmp.services.health`), but this decision needs the detector's member list. A service's
failure history is cleared in two cases:

* No other instance is usable, on any node. The cause is probably shared, and hold-down would prolong the outage. With
  their histories cleared, the remaining instances are not held down when the first one recovers.
* The service or its node is drained, or a drain was just requested or ended, so the stop was probably deliberate.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Final

from serfmp.detector.serf.member_table import Members
from serfmp.detector.swim.context import Context
from serfmp.model.members import MemberStatus
from serfmp.model.owned_tags import Drain
from serfmp.model.services.instances import Instance, may_offer, read_instances
from serfmp.wire.tags import decode_tags

INSTANCES_PER_STEP: Final = 512
"""Number of instances decoded per loop iteration. A whole large cluster would delay probes by a quarter second."""

STEP_PAUSE: Final = 0.001
"""Seconds between two such steps, in which the detector does its other work."""

_Offer = tuple[MemberStatus, bytes, bytes]
"""A member's status, tags and record."""


class HoldDown:
    """Answers `HoldDownRequest`: decides which local services are exempt from hold-down."""

    def __init__(self, context: Context, members: Members) -> None:
        self._context = context
        self._members = members
        self._requested_at = -math.inf
        self._usable: dict[_Offer, tuple[str, ...]] = {}
        """The usable services of the other members. The worker asks ten times a second."""

    def note_drain_request(self) -> None:
        """Reset the hold-down. Every drain or undrain request does this, even if the node was not drained."""
        self._requested_at = self._context.now

    async def find_excused(
        self, flap_ages: Mapping[str, float], names: Mapping[str, str], drains: Collection[Drain]
    ) -> tuple[str, ...]:
        """Return the IDs of failing instances that should not be held down for flapping.

        `names` maps IDs to services.
        """
        since_request = self._context.now - self._requested_at
        # A drain with an owner is that of a rollout, which may also restart services that it has not drained.
        is_all_drained = any(drain.owner or not drain.service for drain in drains)
        drained = {drain.service for drain in drains}
        usable = await self._find_usable({names.get(id, id) for id in flap_ages}, flap_ages)

        def is_excused(id: str) -> bool:
            service = names.get(id, id)
            is_deliberate = is_all_drained or service in drained or flap_ages[id] >= since_request
            return is_deliberate or service not in usable

        return tuple(filter(is_excused, flap_ages))

    async def _find_usable(self, services: set[str], failing: Collection[str]) -> set[str]:
        """Return those of `services` with a usable instance. Local ones in `failing` never count."""
        members, own = self._members, self._context.config.node
        offers = {row.name: (row.status, row.meta, members.records.get(row.name, b"")) for row in members}
        local = _read(offers.pop(own)) if own in offers else []
        lacking = services - {one.service for one in local if one.state.is_usable and one.id not in failing}
        known = self._usable = {offer: self._usable[offer] for offer in offers.values() if offer in self._usable}
        names: dict[str, str] = {}  # members share the strings, to save memory
        decoded = 0
        for offer in offers.values():
            if not lacking:
                break
            if offer not in known:
                instances = _read(offer)
                known[offer] = tuple(
                    names.setdefault(one.service, one.service) for one in instances if one.state.is_usable
                )
                decoded += max(1, len(instances))
            lacking.difference_update(known[offer])
            if decoded >= INSTANCES_PER_STEP:
                decoded = 0
                await self._context.sleep(STEP_PAUSE)
        return services - lacking


def _read(offer: _Offer) -> list[Instance]:
    status, meta, record = offer
    return read_instances("", "", status.label, decode_tags(meta), record) if record or may_offer(meta) else []
