"""A simulated cluster whose clients send user events without pause."""

from collections import Counter, defaultdict
from functools import partial
from typing import Any, Final

from serfmp.detector.effects import Answer, Effect, Endpoint, QueryProgress, SendPacket
from serfmp.model.events import Event, UserEventReceived
from serfmp.wire.messages import MessageType
from tests.simulator.cluster import Cluster
from tests.simulator.host import SimulatedHost

ROUND_TRIP_S: Final = 0.0004
"""Seconds from an answer to the client's next request, so that a client sends at most 2,500 events a second."""

SETTLE_S: Final = 10
"""Seconds after the last answer until a missing event counts as lost."""

_USER: Final = int(MessageType.USER)


class Flood(Cluster):
    """Members on a network without loss. For speed, it keeps no digest, and delivers one copy of each event."""

    def __init__(self, size: int, **config: Any) -> None:
        super().__init__(1, **config)
        self.round_trip_s = ROUND_TRIP_S
        self.sent = 0
        self.waits: list[float] = []
        """Seconds until each answer."""
        self.acks: set[str] = set()
        """Members that have acknowledged a query."""
        self._count = self._length = 0
        self._began = self._ended = 0.0
        self._unanswered: dict[tuple[str, int], float] = {}
        self._received: Counter[str] = Counter()
        self._known: defaultdict[Endpoint, set[bytes]] = defaultdict(set)
        self.members = self.add_joined(size)
        deadline = self.now + 120
        while not self.is_whole():
            if self.now > deadline:
                raise TimeoutError(f"{size} members did not form a cluster")
            self.run(10)

    def begin(self, clients: list[SimulatedHost], count: int, length: int) -> None:
        """Start a client on each listed host. Together they send `count` events with payloads of `length` bytes."""
        self._count, self._length, self._began = count, length, self.now
        for host in clients:
            self._send_next(host)

    def run(self, seconds: float) -> None:
        """Let time pass, and then acknowledge and discard the delivered events."""
        super().run(seconds)
        for host in self.running:
            self.acknowledge(host)
            for events in host.events.values():
                events.clear()

    def finish(self) -> tuple[float, float]:
        """Run to the end. Return the accepted events a second, and the share that the worst member has missed."""
        while len(self.waits) < self._count:
            if self.now - self._began > self._count:
                raise TimeoutError(f"{len(self._unanswered)} events got no answer")
            self.run(0.1)
        for _ in range(SETTLE_S):
            self.run(1)
        fewest = min(self._received[host.name] for host in self.running)
        return self.sent / (self._ended - self._began), (self.sent - fewest) / self.sent

    def _send_next(self, host: SimulatedHost) -> None:
        if self.sent < self._count:
            self.sent += 1
            self._unanswered[host.name, host.requests + 1] = self.now
            self.send_event(host, "load", b"%*d" % (self._length, self.sent))

    def batch_ended(self, host: SimulatedHost, effects: list[Effect]) -> None:
        """Let each client that has its answer send again."""
        for effect in effects:
            if isinstance(effect, Answer) and (key := (host.name, effect.request[2])) in self._unanswered:
                self.waits.append(self.now - self._unanswered.pop(key))
                self._ended = self.now
                self.scheduler.after(self.round_trip_s, partial(self._send_next, host))

    def event_delivered(self, host: SimulatedHost, consumer: str, event: Event) -> None:
        """Count user events."""
        if consumer == "rpc" and isinstance(event, UserEventReceived):
            self._received[host.name] += 1

    def perform(self, host: SimulatedHost, effect: Effect) -> None:
        """Carry out an effect, without the user messages that their receiver would ignore as duplicates."""
        if isinstance(effect, SendPacket) and self.sent:
            known = self._known[effect.destination]
            if known.issuperset(effect.parts):
                return
            parts = tuple(part for part in effect.parts if part not in known)
            known.update(part for part in parts if part[0] == _USER)
            effect = SendPacket(effect.destination, parts, effect.checksum)
        elif isinstance(effect, QueryProgress) and effect.kind == "ack":
            self.acks.add(effect.node)
        super().perform(host, effect)
