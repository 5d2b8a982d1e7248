"""Decides when a packet comes out of a link, or that it is lost. The caller passes the time and the randomness."""

import random
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Link:
    """The properties of a link, by default a perfect one. Loss, rate and queue apply to each direction separately."""

    round_trip_ms: float = 0
    jitter_ms: float = 0
    """How much a round trip can be shorter or longer than `round_trip_ms`."""
    loss: float = 0
    """The probability that a packet is lost, from 0 to 1. With 1, the link is cut."""
    kbit_per_s: float | None = None
    """The rate, including IP headers. None is unlimited."""
    queue_ms: float = 500
    """How long a packet may wait for the rate. A packet that would wait longer is dropped, as in a router."""

    def __post_init__(self) -> None:
        if not 0 <= self.loss <= 1:
            raise ValueError(f"loss is a probability from 0 to 1, not {self.loss}")
        if not 0 <= self.jitter_ms <= self.round_trip_ms:
            raise ValueError(f"jitter_ms must be from 0 to round_trip_ms ({self.round_trip_ms}), not {self.jitter_ms}")
        if self.kbit_per_s is not None and self.kbit_per_s <= 0:
            raise ValueError(f"kbit_per_s must be positive, not {self.kbit_per_s}; to cut a link, set loss=1")


class Direction:
    """One direction of a link. Packets keep their order, also if `link` is replaced while they are in flight."""

    def __init__(self, link: Link, chance: random.Random) -> None:
        self.link = link
        self._chance = chance
        self._busy_until = 0.0
        self._last_arrival = 0.0

    def send(self, size: int, now: float) -> float | None:
        """Return the time in seconds at which a packet of `size` bytes arrives, or None if it is lost."""
        link, sent_at = self.link, now
        if link.kbit_per_s is not None:
            if self._busy_until - now > link.queue_ms / 1000:
                return None
            sent_at = self._busy_until = max(now, self._busy_until) + size * 8 / (link.kbit_per_s * 1000)
        if self._chance.random() < link.loss:  # after the rate, because a lost packet has used the link too
            return None
        round_trip_ms = link.round_trip_ms + self._chance.uniform(-link.jitter_ms, link.jitter_ms)
        # TCP would take reordered packets for lost ones.
        self._last_arrival = max(self._last_arrival, sent_at + round_trip_ms / 2 / 1000)
        return self._last_arrival
