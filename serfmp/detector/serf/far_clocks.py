"""Decides what happens with a Lamport time that is far ahead of the local clock.

Such a time is forged, or shows that this node is behind. A node whose clock jumps ahead of its peers' would discard all
their events. So without encryption, the time is accepted only from a message that reaches the other nodes too, or from
an exchange of state that this node started. `serfmp.detector.serf.clock` limits how far a clock may jump.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from serfmp.detector.effects import Endpoint
from serfmp.detector.serf.clock import LamportClock
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.gossip import Gossip
from serfmp.detector.swim.push_pull import interval_factor
from serfmp.wire.messages import User, encode
from serfmp.wire.serf_state import PushPullState

NEAR: Final = 512
"""A received Lamport time is always accepted if it is at most this far ahead of the local clock.

The value matches Serf's event buffer size. Serf drops events that are further than this behind its clock.
"""

FAR_TIMES_INTERVAL: Final = 10.0
"""Minimum seconds between two log lines about Lamport times that are not accepted."""

VERIFY_PARTNERS: Final = 3
"""Number of push/pulls started to cross-check a peer's Lamport clocks when they are implausibly far ahead."""

SPREAD_PARTNERS: Final = 6
"""Number of peers that a node syncs with when it finds that Lamport clocks have diverged.

If each peer does likewise, 99.7% of the cluster catches up.
"""

CLOCKS_INTERVAL: Final = 10.0
"""Minimum seconds between attempts to resynchronize diverged Lamport clocks. The interval grows with the cluster."""


class FarClocks:
    """Guards the member, event and query clocks against Lamport times that are implausibly far ahead."""

    def __init__(
        self, context: Context, gossip: Gossip, clocks: tuple[LamportClock, ...], count_members: Callable[[], int]
    ) -> None:
        self._context = context
        self._gossip = gossip
        self._clocks = clocks
        self._count_members = count_members

    def accepts(self, clock: LamportClock, ltime: int, payload: bytes, spreads: bool = True) -> bool:
        """Return whether to accept the Lamport time of a gossip message. If not, count and log it.

        `spreads` is whether the message would be rebroadcast to other nodes.
        """
        if ltime <= clock.time + NEAR:
            return True
        is_safe = self._context.config.trusts_peers or (spreads and self._gossip.fits(encode(User(payload))))
        if is_safe and clock.is_plausible(ltime):
            return True
        self._refuse(clock, ltime, self._context.source)
        return False

    def merge(
        self, remote: PushPullState, source: Endpoint, started: bool, alone: bool, spread: Callable[[], None]
    ) -> int:
        """Merge a peer's Lamport clocks from a push/pull. Return the number of additional push/pulls to start.

        `spread` is called to broadcast the clocks if the peer lags far behind, or if the merge put this node far ahead
        of its cluster.
        """
        started = started or self._context.config.trusts_peers
        theirs = (remote.ltime, remote.event_ltime, remote.query_ltime)
        others: list[tuple[int, ...]] = [theirs] if alone else [theirs, tuple(clock.time for clock in self._clocks)]
        is_ahead = self._follow(theirs, source, started)
        if not started:
            return VERIFY_PARTNERS if is_ahead and not self._is_too_soon("verify clocks") else 0
        leads = (clock.time - time for times in others for clock, time in zip(self._clocks, times, strict=True))
        if max(leads) <= NEAR or self._is_too_soon("spread clocks"):
            return 0
        spread()
        return SPREAD_PARTNERS

    def _follow(self, times: tuple[int, ...], source: Endpoint, started: bool) -> bool:
        """Advance the local Lamport clocks to a peer's `times`. Return whether any was too far ahead to accept."""
        is_ahead = False
        for clock, following in zip(self._clocks, times, strict=True):
            ltime = following - 1
            if started:
                clock.catch_up(ltime)
            if ltime <= clock.time + NEAR:
                clock.witness(ltime)
                continue
            is_ahead = True
            if started:
                self._refuse(clock, ltime, source)
        return is_ahead

    def _refuse(self, clock: LamportClock, ltime: int, source: Endpoint | None) -> None:
        self._context.count("serfmp.refused.ltime")
        if not self._context.is_rate_limited("far Lamport time", FAR_TIMES_INTERVAL):
            sender = "another node" if source is None else f"{source[0]}:{source[1]}"
            text = (
                f"Ignored Lamport time {ltime} from {sender}: it is too far ahead of this node's clock ({clock.time})"
            )
            self._context.log("WARN", "serf", text)

    def _is_too_soon(self, purpose: str) -> bool:
        return self._context.is_rate_limited(purpose, CLOCKS_INTERVAL * interval_factor(self._count_members()))
