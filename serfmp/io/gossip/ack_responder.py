"""Answers pings directly in the gossip process, as long as the detector has run recently.

A ping that goes through the detector needs six wake-ups in two processes. On a busy host each waits for the CPU, and
peers suspect a live member. With a cached copy of the detector's ack payload, this process answers in one wake-up.

A ping is still forwarded to the detector in these cases:

* The detector's main loop has not run for `STALE_AFTER` seconds. An ack must be evidence of a live detector.
* The packet contains a suspect, alive or dead message about this node, so the ack may need to carry a refutation.
* This node has no live peers, so the detector needs to exchange state with the ping's sender.
* The ping is for another node, cannot be decoded, is not the first message of its packet, or shares the packet with
  another ping.

Acks from this process carry no gossip.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from serfmp.process.frames import AckPayload
from serfmp.process.heartbeat import RUNNING_ITERATIONS, STALE_AFTER, HeartbeatPage
from serfmp.process.loop import Loop
from serfmp.wire.acks import ack_for
from serfmp.wire.messages import MessageType

_PING: Final = int(MessageType.PING)


class AckResponder:
    """Answers pings on the detector's behalf, as long as the detector's event loop has run recently."""

    def __init__(self, node: str, page: HeartbeatPage, loop: Loop, counters: Counter[str]) -> None:
        self._node = node
        self._page = page
        self._loop = loop
        self._counters = counters
        self.detector: AckPayload | None = None
        """The latest ack payload and status received from the detector; None before the first."""
        self._ran_at = 0.0
        """Monotonic time at which the detector was last seen running.

        This copy is needed because a detector restart resets the heartbeat in shared memory.
        """

    def answer(self, parts: Sequence[bytes], host: str, port: int) -> tuple[str, int, bytes] | None:
        """Build the reply to a packet whose messages (`parts`) start with a ping.

        Return `(reply host, reply port, encoded ack)`, or None if the detector must handle the packet.
        """
        if self.detector is None or parts[0][0] != _PING:  # most packets are not pings
            return None
        if self.detector.is_alone:
            return None
        if not self._detector_runs(self.detector.slot):
            self._counters["serfmp.ping.detector_late"] += 1
            return None
        return ack_for(parts, host, port, self._node, self.detector.payload)

    def _detector_runs(self, slot: int) -> bool:
        stamp = self._page.read(slot)
        if stamp.iterations >= RUNNING_ITERATIONS:
            self._ran_at = stamp.when
        # If this process was stopped or starved, the detector probably was, too.
        return self._loop.polled_at - self._ran_at - self._loop.lateness < STALE_AFTER
