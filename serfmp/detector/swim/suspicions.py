"""Suspicions in progress: from the first accusation of a member to its refutation or its death.

A suspicion ends after a timeout that shrinks with each independent confirmation, as Lifeguard defines it. A suspect
gets the accusation directly, again and again, so that it can refute although gossip misses it.

At the end of its time, the *final check* pings it again, by UDP and TCP. The network may have healed a moment ago, or
only the refutation was lost. Without the check, the death would be broadcast, and all members would believe it. The
pings carry the accusation, so a suspect that answers also refutes. While the local node is unheard (see
`Isolation`), no member is declared dead.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Annotated, Final

import msgspec

from serfmp.bound import Bound
from serfmp.detector.swim.context import NO_TIMER, REFUSED, Context, CoreTimer
from serfmp.detector.swim.evidence import Sign
from serfmp.detector.swim.gossip import Gossip
from serfmp.detector.swim.local_node import Isolation
from serfmp.detector.swim.node_table import NodeRecord
from serfmp.model.core_config import Profile
from serfmp.wire.messages import Dead, Suspect, encode

REMINDERS_PER_SECOND: Final = 100
"""Accusations that a suspect gets per second, from all members. In small clusters, each sends one per period."""

REMINDED_SUSPECTS: Final = 4
"""Maximum number of accusations of other members that the local node repeats in that time."""

CHECKS_PER_SECOND: Final = 100
"""Final checks of one suspect per second, by all members together, in clusters of more than `SMALL_CLUSTER` nodes.

The first member to declare the suspect dead saves the others their check.
"""

SMALL_CLUSTER: Final = 32
"""Largest cluster in which the members check a suspect without a random delay."""

EXCHANGE_INTERVAL: Final = 1.0
"""Minimum seconds between two exchanges of state because a suspect answered the final check."""

PINGS: Final = 3
"""Pings by UDP and by TCP in a final check, which lasts one probe timeout.

Each ping by TCP opens a connection, because Linux repeats the lost first packet of a connection only after a second.
"""

STREAM_LIMIT: Final[Annotated[int, Bound("the suspect is pinged by UDP only")]] = 96
"""Maximum number of open streams with which a final check opens another one."""

REFUSED_TIME: Final = 0.1
"""Seconds that a suspect whose host refused the connection still has to answer by UDP."""


class SuspicionWindow(msgspec.Struct, frozen=True):
    """Wanted confirmations (k of Lifeguard), shortest and longest timeout in seconds."""

    wanted: int
    shortest: float
    longest: float

    @classmethod
    def for_cluster(cls, size: int, profile: Profile) -> SuspicionWindow:
        """Return the window for a cluster of `size` nodes, rounded as Serf does: the logarithm to three decimals."""
        wanted = profile.suspicion_mult - 2
        if size - 2 < wanted:
            wanted = 0
        scale = max(1.0, math.log10(max(1, size)))
        shortest = profile.suspicion_mult * math.trunc(scale * 1000) * profile.probe_interval / 1000
        return cls(wanted, shortest, profile.suspicion_max_timeout_mult * shortest)

    def timeout(self, confirmations: int) -> float:
        """Return the seconds from the start of a suspicion until the suspect is declared dead."""
        if self.wanted < 1:
            return self.shortest
        if confirmations < 1:
            return self.longest
        share = math.log(confirmations + 1) / math.log(self.wanted + 1)
        raw = self.longest - share * (self.longest - self.shortest)
        return max(self.shortest, math.floor(raw * 1000) / 1000)


class Suspicion(msgspec.Struct, eq=False):
    """A running suspicion. `Suspicions` sets its timers."""

    window: SuspicionWindow
    accusers: set[str]
    started: float
    confirmations: int = 0
    latest: float = math.inf
    """Time at which the suspicion ends, however few members confirm it."""
    timer: CoreTimer = NO_TIMER
    """Ends the suspicion, or sends the next ping of the final check."""
    reminder: CoreTimer = NO_TIMER
    """Repeats the accusation to the suspect."""
    end_check: Callable[[], None] | None = None
    """Ends the final check while one is running."""

    @property
    def deadline(self) -> float:
        """Time at which the suspect is declared dead unless it refutes or is accused again."""
        return min(self.started + self.window.timeout(self.confirmations), self.latest)

    @property
    def refused(self) -> bool:
        """Whether the suspect's host refused a connection, so that the suspicion is short."""
        return self.latest < math.inf

    def confirm(self, accuser: str) -> bool:
        """Add an accuser. Return whether it is a new one while more are wanted: then the accusation is broadcast.

        The first accuser does not confirm the suspicion, even if the suspicion was learned from a push/pull before.
        """
        if self.confirmations >= self.window.wanted or accuser in self.accusers:
            return False
        self.confirmations += bool(self.accusers)
        self.accusers.add(accuser)
        return True

    def set_timer(self, timer: CoreTimer) -> None:
        """Replace the timer."""
        self.timer.cancel()
        self.timer = timer

    def cancel(self) -> None:
        """Stop the timers and the final check."""
        self.timer.cancel()
        self.reminder.cancel()
        if self.end_check is not None:
            self.end_check()


class FinalCheck:
    """The final check of a suspect. Calls `decide` once, with whether the suspect answered."""

    def __init__(
        self, context: Context, record: NodeRecord, suspicion: Suspicion, decide: Callable[[bool], None]
    ) -> None:
        self._context = context
        self._endpoint = record.endpoint
        self._suspicion = suspicion
        self._decide = decide
        self._pings = PINGS
        """Pings that are left."""
        self._interval = context.profile.probe_timeout / PINGS
        self._sent = context.create_ping(record.name, lambda *_: self._finish(answered=True))
        self._accusation = encode(Suspect(record.incarnation, record.name, context.config.node))
        self._streams: list[int] = []
        suspicion.end_check = self._end
        self._ping()

    def _ping(self) -> None:
        """Ping by UDP and TCP, and again a little later; after the last ping, decide that the suspect is silent."""
        if not self._pings:
            self._finish(answered=False)
            return
        context = self._context
        if len(context.streams) < STREAM_LIMIT:
            left = self._pings * self._interval
            self._streams.append(context.ping_by_stream(self._sent, self._endpoint, left, self._handle_stream))
        self._pings -= 1
        context.send(self._endpoint, self._sent.message, self._accusation)
        self._suspicion.set_timer(context.after(self._interval, self._ping, blames=True))

    def _handle_stream(self, error: str) -> None:
        if not error:
            self._finish(answered=True)
        elif error.endswith(REFUSED) and self._suspicion.refused:
            self._pings = 0
            rest = max(REFUSED_TIME, self._suspicion.deadline - self._context.now)
            self._suspicion.set_timer(self._context.after(rest, self._ping, blames=True))

    def _finish(self, answered: bool) -> None:
        self._end()
        self._decide(answered)

    def _end(self) -> None:
        """Stop waiting for answers."""
        self._suspicion.end_check = None
        self._context.forget_ping(self._sent)
        for stream in self._streams:
            self._context.streams.pop(stream, None)


class Suspicions:
    """Runs the suspicions of a node table, and declares suspects dead."""

    def __init__(self, context: Context, gossip: Gossip, isolation: Isolation) -> None:
        self._context = context
        self._gossip = gossip
        self.isolation = isolation
        self._own = context.config.node
        self.declare_dead: Callable[[Dead], None] = lambda _message: None
        """Called with the death of a suspect (see `Membership.handle_dead`)."""
        self.exchange_state: Callable[[NodeRecord], None] = lambda _record: None
        """Called for a suspect that can be reached again (see `PushPull.exchange_with`)."""

    def start(self, record: NodeRecord, *accusers: str) -> Suspicion:
        """Suspect a member. It has the time of the suspicion to refute."""
        window = SuspicionWindow.for_cluster(len(self._context.table), self._context.profile)
        suspicion = record.suspicion = Suspicion(window, set(accusers), self._context.now)
        self._start_timer(record, suspicion)
        if self._context.departures.reminders:
            self._remind(record, suspicion)
        return suspicion

    def _start_timer(self, record: NodeRecord, suspicion: Suspicion) -> None:
        deadline, size = suspicion.deadline, len(self._context.table)
        if self._context.departures.final_check:
            if suspicion.refused:
                deadline -= REFUSED_TIME
            elif self._own in suspicion.accusers:
                deadline -= self._context.profile.probe_timeout
            else:  # usually the verdict of an accuser arrives before
                deadline += self._context.profile.gossip_interval
            if size > SMALL_CLUSTER:
                deadline += self._context.rng.random() * size / CHECKS_PER_SECOND
        suspicion.set_timer(self._context.timers.at(deadline, lambda: self._expire(record, suspicion), blames=True))

    def _remind(self, record: NodeRecord, suspicion: Suspicion) -> None:
        """Send the accusation to the suspect, now and once in each period, unless there are many suspects."""
        context = self._context
        interval = max(context.profile.probe_interval, len(context.table) / REMINDERS_PER_SECOND)
        if self._own in suspicion.accusers or not context.is_repeated("reminder", interval / REMINDED_SUSPECTS):
            context.send(record.endpoint, encode(Suspect(record.incarnation, record.name, self._own)))
        suspicion.reminder = context.after(
            interval * (0.5 + context.rng.random() / 2), lambda: self._remind(record, suspicion)
        )

    def confirm(self, record: NodeRecord, suspicion: Suspicion, message: Suspect) -> None:
        """Shorten a suspicion if another member confirms it, and broadcast the confirmation."""
        if not suspicion.confirm(message.sender):
            return
        self._gossip.broadcast(encode(message), record.name)
        if suspicion.end_check is None:
            self._start_timer(record, suspicion)
        self._context.note(
            record.name,
            Sign.CONFIRMED,
            message.sender,
            confirmations=suspicion.confirmations,
            wanted=suspicion.window.wanted,
            left=suspicion.deadline - self._context.now,
        )

    def fail_fast(self, record: NodeRecord) -> None:
        """Shorten the suspicion of a member, because its host refused a connection: no process listens there."""
        suspicion, timeout = record.suspicion, self._context.config.fast_fail_timeout
        if suspicion is None:
            return
        suspicion.latest = min(suspicion.latest, self._context.now + timeout)
        self._context.count("serfmp.fast_fail")
        self._context.note(record.name, Sign.REFUSED, timeout=timeout)
        if suspicion.end_check is None:
            self._start_timer(record, suspicion)

    def _expire(self, record: NodeRecord, suspicion: Suspicion) -> None:
        """Check a suspect once more. While the local node is unheard, wait."""
        context = self._context
        if self.isolation.is_unheard:
            interval = context.profile.probe_interval
            suspicion.timer = context.after(interval, lambda: self._expire(record, suspicion), blames=True)
        elif context.departures.final_check:
            context.count("serfmp.final_check")
            FinalCheck(context, record, suspicion, lambda answered: self._decide(record, suspicion, answered))
        else:
            self._decide(record, suspicion, answered=False)

    def _decide(self, record: NodeRecord, suspicion: Suspicion, answered: bool) -> None:
        """Declare a suspect dead. If it answered the final check, start again: its refutation is on the way."""
        if answered:
            self._context.count("serfmp.final_check.answered")
            self._context.note(record.name, Sign.CHECK_ANSWERED)
            record.forget_suspicion()
            self.start(record, self._own)
            if not self._context.is_repeated("exchange with suspect", EXCHANGE_INTERVAL):
                self.exchange_state(record)
            return
        confirmed, wanted = suspicion.confirmations, suspicion.window.wanted
        if confirmed < wanted:
            self._context.count("memberlist.degraded.timeout")
        text = f"Marking {record.name} as failed, suspect timeout reached ({confirmed} peer confirmations)"
        self._context.log("INFO", "memberlist", text)
        lasted = self._context.now - suspicion.started
        self._context.note(record.name, Sign.EXPIRED, confirmations=confirmed, wanted=wanted, lasted=lasted)
        self.declare_dead(Dead(record.incarnation, record.name, self._own))

    def extend(self, seconds: float = 0.0) -> None:
        """Give all suspects more time, and start final checks again, because acks and refutations may be lost.

        The caller postpones the timers.
        """
        for record in self._context.table:
            suspicion = record.suspicion
            if suspicion is not None:
                suspicion.started += seconds
                suspicion.latest += seconds
                if suspicion.end_check is not None:
                    suspicion.end_check()
                    self._start_timer(record, suspicion)
