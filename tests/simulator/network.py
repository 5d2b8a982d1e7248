"""The virtual clock, and the network between the hosts: delays, packet loss, duplicates and partitions.

Scheduled actions run in chronological order, and take no virtual time. All randomness of the network comes from one
generator, so runs are reproducible. UDP may lose, repeat, delay and reorder packets. TCP delivers a message as soon as
its retransmissions get through, unless a partition blocks it.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import Enum
from random import Random
from typing import Final

START: Final = 1000.0
"""Seconds on the clock at the start. Not 0, which code may mistake for "never"."""
CONNECT_RETRY: Final = 1.0
"""Seconds until TCP repeats the first packet of a connection, as in Linux."""
DATA_RETRY: Final = 0.2
"""Seconds before TCP first retransmits lost data, as in Linux on a fast network."""
FLOW_TIME: Final = 30.0
"""Seconds for which a stateful firewall admits UDP from a host that was sent a packet (`nf_conntrack_udp_timeout`)."""
GIVE_UP: Final = 120.0
"""Seconds of TCP retransmission delay after which a message is delivered regardless of packet loss."""


class Scheduler:
    """The clock, and the actions that are due later."""

    __slots__ = ("_number", "_queue", "now")

    def __init__(self) -> None:
        self.now = START
        self._number = 0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []

    def at(self, time: float, action: Callable[[], None]) -> None:
        """Schedule an action for a virtual time, or for the current time if that has passed."""
        self._number += 1
        heapq.heappush(self._queue, (max(time, self.now), self._number, action))

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Run an action in `seconds`."""
        self.at(self.now + seconds, action)

    def step(self, end: float) -> bool:
        """Run the next action that is due by `end`. If there is none, set the clock to `end` and return False."""
        if not self._queue or self._queue[0][0] > end:
            self.now = max(self.now, end)
            return False
        self.now, _, action = heapq.heappop(self._queue)
        action()
        return True


@dataclass(frozen=True, slots=True)
class Conditions:
    """Latency and packet loss on all network links.

    Delays are in seconds, and the remaining fields are probabilities.
    """

    shortest: float = 0.0002
    """Minimum one-way delay, in seconds."""
    longest: float = 0.002
    """Longest one-way delay of a packet that is not late."""
    loss: float = 0.0
    duplicate: float = 0.0
    """Probability that a packet arrives twice, the second time late."""
    straggle: float = 0.0
    """Probability that a packet arrives late, after others that were sent later."""
    latest: float = 0.0
    """Maximum delay of a late packet, in seconds."""


class Rule(Enum):
    """A firewall action. Each value is the error message that a connecting client would see."""

    ACCEPT = ""
    DROP = "i/o timeout"
    REJECT = "connect: connection refused (via ICMP, probably by a firewall)"
    RESET = "connect: connection refused"


@dataclass(frozen=True, slots=True)
class Cut:
    """A one-way network fault. `loss` is the packet loss rate. If `streams` is true, TCP is blocked."""

    sources: frozenset[str]
    targets: frozenset[str]
    loss: float = 1.0
    streams: bool = True
    refuses: bool = False
    """Whether a firewall reports a closed port for each packet."""
    connections: Rule = Rule.ACCEPT
    """The firewall action for TCP connections from the hosts in `sources` to those in `targets`."""


class Network:
    """The simulated network, which decides whether and when each UDP packet or TCP message arrives."""

    def __init__(self, rng: Random, conditions: Conditions, scheduler: Scheduler) -> None:
        self._rng = rng
        self._scheduler = scheduler
        self.conditions = conditions
        self.cuts: list[Cut] = []
        self._firewalls: dict[str, dict[str, float]] = {}
        """For each host with a stateful firewall, the time until which it admits UDP from each other host."""
        self.changed = 0.0
        """Last time at which a link fault began or ended."""
        self.slow: dict[str, float] = {}
        """Maximum seconds by which the packets of a host are sent late, for hosts whose gossip process is starved."""

    def delay(self) -> float:
        """Return a one-way delay in seconds."""
        return self._rng.uniform(self.conditions.shortest, self.conditions.longest)

    def packet_delays(self, source: str, target: str) -> list[float]:
        """Return the seconds until each copy of a packet arrives; an empty list if it is lost."""
        conditions, rng = self.conditions, self._rng
        passes = rng.random() >= conditions.loss and all(rng.random() >= cut.loss for cut in self._cuts(source, target))
        if not (passes and self._track_flow(source, target)):
            return []
        delays = [self.delay()]
        if source in self.slow:
            delays[0] += rng.uniform(0, self.slow[source])
        if conditions.straggle and rng.random() < conditions.straggle:
            delays[0] += rng.uniform(0, conditions.latest)
        if conditions.duplicate and rng.random() < conditions.duplicate:
            delays.append(self.delay() + rng.uniform(0, conditions.latest))
        return delays

    def _track_flow(self, source: str, target: str) -> bool:
        """Pass a packet through the stateful firewalls of both hosts, and return whether it is admitted."""
        now = self._scheduler.now
        if source in self._firewalls:
            self._firewalls[source][target] = now + FLOW_TIME
        if target in self._firewalls:
            if now >= self._firewalls[target].get(source, now):
                return False
            self._firewalls[target][source] = now + FLOW_TIME
        return True

    def streams_pass(self, source: str, target: str) -> bool:
        """Return whether TCP works in both directions."""
        cuts = [*self._cuts(source, target), *self._cuts(target, source)]
        return not any(cut.streams for cut in cuts)

    def connect_delay(self) -> float:
        """Return the seconds until a connection is open and its first message has arrived."""
        return self.delay() + self._repetitions(CONNECT_RETRY) + self.stream_delay()

    def stream_delay(self) -> float:
        """Return the seconds that a message on an open stream takes."""
        return self.delay() + self._repetitions(DATA_RETRY)

    def _repetitions(self, wait: float) -> float:
        """Return the seconds lost to TCP retransmissions, whose interval starts at `wait` and doubles."""
        passes = 1 - self.conditions.loss
        waited = 0.0
        while passes < 1 and waited < GIVE_UP and self._rng.random() >= passes:
            waited += wait
            wait *= 2
        return waited

    def are_linked(self, one: str, other: str) -> bool:
        """Return whether no injected fault affects the links between two hosts."""
        return not (self._cuts(one, other) or self._cuts(other, one) or self._firewalls.keys() & {one, other})

    def refuses(self, source: str, target: str) -> bool:
        """Return whether a firewall refuses packets from one host to another."""
        return any(cut.refuses for cut in self._cuts(source, target))

    def rule_for_connections(self, source: str, target: str) -> Rule:
        """Return the firewall action that applies when `source` connects to `target`."""
        if not self.streams_pass(source, target) or (target in self._firewalls and target != source):
            return Rule.DROP
        rules = (cut.connections for cut in self._cuts(source, target))
        return next((rule for rule in rules if rule is not Rule.ACCEPT), Rule.ACCEPT)

    def _cuts(self, source: str, target: str) -> list[Cut]:
        return [cut for cut in self.cuts if source in cut.sources and target in cut.targets]

    # --- faults -------------------------------------------------------------------------------------------------------

    def cut(self, sources: Collection[str], targets: Collection[str], loss: float = 1.0, streams: bool = True) -> None:
        """Add a one-way link fault: drop the share `loss` of packets and, with `streams`, block TCP."""
        self._add(Cut(frozenset(sources), frozenset(targets), loss, streams))

    def refuse(self, sources: Collection[str], targets: Collection[str]) -> None:
        """Add a one-way firewall that rejects UDP and resets TCP, like a host whose agent has crashed."""
        self.filter(sources, targets, udp=Rule.REJECT, tcp=Rule.RESET)

    def filter(self, sources: Collection[str], targets: Collection[str], udp: Rule, tcp: Rule) -> None:
        """Apply firewall rules to traffic from `sources` to `targets`, but not the reverse."""
        loss, refuses = float(udp is Rule.DROP), udp in {Rule.REJECT, Rule.RESET}
        self._add(Cut(frozenset(sources), frozenset(targets), loss, streams=False, refuses=refuses, connections=tcp))

    def deny_inbound(self, host: str) -> None:
        """Give a host a stateful firewall, such as ufw, that admits only replies to its own packets and connections."""
        self._firewalls[host] = {}
        self.changed = self._scheduler.now

    def partition(self, one: Collection[str], other: Collection[str]) -> None:
        """Block all traffic between two groups."""
        self.cut(one, other)
        self.cut(other, one)

    def _add(self, cut: Cut) -> None:
        self.cuts.append(cut)
        self.changed = self._scheduler.now

    def heal(self) -> None:
        """Remove all partitions, firewalls and other cuts."""
        self.cuts.clear()
        self._firewalls.clear()
        self.changed = self._scheduler.now
