"""Slows the senders of user events to the rate that gossip can carry, by delaying the answers to their requests.

Otherwise a fast sender would overflow the broadcast queue, and events would be dropped before every member had them.
The event itself never waits, and no request is rejected.

While the backlog is large, each local event reserves the time that its transmissions will take at the `gossip_budget`
bandwidth limit. An answer is delayed until the earlier reservations have elapsed. So a single sender waits a few
milliseconds per event, and nobody waits while traffic stays within the limit. Waiting for the queue to shrink would
instead stall a sender for whole seconds, because queued events take turns and leave the queue together.

Relayed events reserve time only when the queue is nearly full. Waiting here cannot slow their sender, so one host's
bulk import must not delay the small senders on all others. But if many hosts flood together, nearly all events in each
queue are relayed ones, and the local events alone would reserve too little.
"""

from __future__ import annotations

import math
from typing import Final

from serfmp.detector.serf.member_table import Members
from serfmp.detector.swim.broadcast_queue import TransmitQueue
from serfmp.detector.swim.context import Context
from serfmp.model.members import MemberStatus

BACKLOG: Final = 2048
"""Number of queued events above which senders are throttled.

The queue and each receiver's deduplication buffer can each hold twice as many.
"""
NEARLY_FULL: Final = 1.5
"""Queue size, as a multiple of `BACKLOG`, above which relayed events also reserve time."""
HIGHEST_RATE: Final = 1536 * 1024
"""The highest rate, in bytes per second, at which gossip can retransmit.

A larger `gossip_budget` does not help, because `tick_packets` limits the packets per gossip round.
"""
LONGEST_WAIT: Final = 1.0
"""Maximum seconds by which backpressure delays the answer to an event request."""
SHORTEST_WAIT: Final = 0.001
"""Backpressure delays shorter than this many seconds are skipped, because a timer would take longer."""


class Backpressure:
    """Slows down clients that send user events faster than gossip can spread them."""

    def __init__(self, context: Context, queue: TransmitQueue, members: Members) -> None:
        self._context = context
        self._queue = queue
        self._members = members
        self._reserved_until = -math.inf

    def delay(self, limit: float) -> float:
        """Return the seconds, at most `limit`, to delay the reply to a client that sends an event."""
        seconds = min(self._reserved_until - self._context.now, limit)
        return seconds if seconds >= SHORTEST_WAIT else 0.0

    def reserve(self, size: int, *, is_relayed: bool) -> None:
        """During a backlog, throttle event-sending clients by the time needed to gossip `size` more bytes."""
        queue, now = self._queue, self._context.now
        if queue.size <= BACKLOG * (NEARLY_FULL if is_relayed else 1):
            return
        peers = self._members.counts[MemberStatus.ALIVE] - 1
        # A single peer has an event after the first copy. With more peers, an event needs all its transmissions, and a
        # growing queue slows the senders further, so that gossip catches up before the queue is full.
        copies = peers if peers <= 1 else queue.transmit_limit * (queue.size / BACKLOG) ** 2
        seconds = size * copies / min(self._context.config.gossip_budget, HIGHEST_RATE)
        self._reserved_until = min(max(self._reserved_until, now) + seconds, now + LONGEST_WAIT)
