"""Decides when an agent's view of its cluster may be stale, which public answers report as `doubt`.

There are two main causes (see docs/concepts/partitions.md):

1. **The agent is new.** Until it has synced with a peer, it returns stored data or an error, but never "not found". An
   agent without seeds stops waiting for a peer after `NEW_TIME`.
2. **The agent may be partitioned.** It assumes so when it reaches at most half of the *peak* cluster size. The peak is
   the highest live member count within `last_list_timeout`, not counting members that have since left. Members that
   failed within that period are called *lost*. The agent serves their last known instances for any service that would
   otherwise be empty. After a restart or a regained majority, it keeps doing so for up to `GRACE` seconds.

A stale view affects service lookups (`serfmp.model.services.answers`). To let a two-node cluster fail over, handlers
are told about failed instances as long as the agent can contact at least half of the peak. While `Completeness.reason`
is set, commands that change the cluster require `-force`.

`serfmp.services.detector.stale_view_tracker` publishes the result of `judge`. Check `Completeness.allows` before
reporting that a member or service does not exist.

All times are seconds on the same monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from enum import Enum, Flag, StrEnum, auto
from itertools import islice
from typing import Final

import msgspec

from serfmp.model.members import Member
from serfmp.model.staleness import Staleness
from serfmp.text.plurals import counted, first_few

COMPLETENESS_TABLE: Final = "completeness"
"""The table that publishes whether the agent's cluster view is current. It maps "" to a `Completeness`."""

LOST_TABLE: Final = "lost"
"""Name of the table of `LostMember` rows, which supply last known service instances during a suspected partition."""

SILENT_TABLE: Final = "silent"
"""Name of the table of `SilentMember` rows, by member name."""

STORE_STALENESS_TABLE: Final = "values-doubt"
"""The table that publishes whether the key-value store is synced. It maps "" to a `StoreStaleness`."""

NEW_TIME: Final = 30.0
"""Seconds that a new agent without seeds waits for a peer before assuming that it is alone.

This matches Serf's reconnect interval.
"""

GRACE: Final = 6.0
"""Seconds to keep treating the cluster view as stale after a restart or partition, while members reconnect."""

START_TIME: Final = 5.0
"""Seconds that a starting agent delays reads of values while it looks for a peer, and again for the sync."""

START_LIMIT: Final = 4 * START_TIME
"""Maximum seconds that an HTTP request waits for both delays, and for the first check results before them."""

WITH_FORCE: Final = "with -force"
"""The last words of an error message that suggests `-force`."""

REMOVE_FAILED: Final = "serfmp force-leave -failed"
"""The command that removes permanently lost members."""

JUST_STARTED: Final = "the agent has just started, and no member has joined it"
"""The message that describes `Staleness.NEW`."""

NOT_JOINED: Final = "the agent has not joined its cluster"
"""The message that describes `Staleness.JOINING`."""

EXPIRED_AT_ONCE: Final = 1000
"""Lost members that change in one step. After a restart all are due at the same time, which would delay probes."""

_NAMES_SHOWN: Final = 3


class Statement(Enum):
    """A statement, such as "no such service", that an agent with stale data could get wrong.

    A false statement is worse than an error, because it makes clients discard working servers.
    """

    ALL_MEMBERS = auto()
    """The member list covers the whole cluster, though it may be outdated."""
    ALL_SERVICES = auto()
    """The service list is complete."""
    NO_MEMBER = auto()
    """No member has this name."""
    NO_DNS_NAME = auto()
    """This name does not exist. Resolvers cache that answer."""
    NO_INSTANCE = auto()
    """The service has no instance, or none that matches the query."""
    NONE_USABLE = auto()
    """The service has instances, but none is usable."""
    TEMPLATE_NO_INSTANCE = auto()
    """A template is rendered with no instances for the service."""
    HANDLER_NO_INSTANCE = auto()
    """A `service-change` handler is told that the service has no instances."""
    HANDLER_NONE_USABLE = auto()
    """A `service-change` handler is told that none of the service's instances is usable."""
    HANDLER_LOST_IS_DOWN = auto()
    """A `service-change` handler is told that instances on recently failed members are unreachable."""


class Freshness(StrEnum):
    """How far an answer about a service can be trusted, as judged by the agent."""

    CURRENT = "current"
    LAST_KNOWN = "last-known"
    """The view may be stale, and the answer is the best that the agent knows. Use it."""
    UNKNOWN = "unknown"
    """The agent cannot tell whether a usable instance exists. Clients should keep their previous lookup result."""


class Availability(StrEnum):
    """The state of the healthiest instance that a service lookup found."""

    USABLE = "usable"
    DOWN = "down"
    """The service has instances on live members, but all are failing or drained."""
    UNREACHABLE = "unreachable"
    """The lookup found only instances that are marked unreachable because their members failed."""
    ABSENT = "absent"
    """The lookup found no instances."""


class _Needs(Flag):
    """What an agent needs in order to make a `Statement`."""

    NOTHING = 0
    LAST_KNOWN = auto()
    """It remembers the services of the unreachable members."""
    HALF_OF_PEAK = auto()
    """It reaches at least half of the peak cluster size."""


_NEEDS: Final[Mapping[Statement, Mapping[Staleness, _Needs]]] = {
    Statement.ALL_MEMBERS: {
        Staleness.NEW: _Needs.NOTHING,
        Staleness.FETCHING: _Needs.NOTHING,
        Staleness.PARTITIONED: _Needs.NOTHING,
    },
    Statement.ALL_SERVICES: {
        Staleness.NEW: _Needs.NOTHING,
        Staleness.JOINING: _Needs.LAST_KNOWN,
        Staleness.MISSING: _Needs.LAST_KNOWN,
        Staleness.FETCHING: _Needs.LAST_KNOWN,
        Staleness.PARTITIONED: _Needs.NOTHING,
    },
    Statement.NO_MEMBER: {Staleness.FETCHING: _Needs.NOTHING, Staleness.PARTITIONED: _Needs.NOTHING},
    Statement.NO_DNS_NAME: {},
    Statement.NO_INSTANCE: {Staleness.PARTITIONED: _Needs.LAST_KNOWN},
    Statement.NONE_USABLE: {Staleness.NEW: _Needs.NOTHING},
    Statement.TEMPLATE_NO_INSTANCE: {Staleness.PARTITIONED: _Needs.LAST_KNOWN | _Needs.HALF_OF_PEAK},
    Statement.HANDLER_NO_INSTANCE: {Staleness.PARTITIONED: _Needs.HALF_OF_PEAK},
    Statement.HANDLER_NONE_USABLE: {Staleness.NEW: _Needs.NOTHING, Staleness.PARTITIONED: _Needs.HALF_OF_PEAK},
    Statement.HANDLER_LOST_IS_DOWN: {
        Staleness.NEW: _Needs.NOTHING,
        Staleness.JOINING: _Needs.HALF_OF_PEAK,
        Staleness.MISSING: _Needs.HALF_OF_PEAK,
        Staleness.FETCHING: _Needs.HALF_OF_PEAK,
        Staleness.PARTITIONED: _Needs.HALF_OF_PEAK,
    },
}
"""What each statement needs, by the kind of stale view. A kind that is not listed rules the statement out."""


class Completeness(msgspec.Struct, frozen=True, array_like=True):
    """Whether an agent's view of its cluster is current, and if not, why."""

    staleness: Staleness = Staleness.NONE
    reason: str = ""
    """Why the view may be stale, worded for the operator. Empty for `NONE` and `NEW`."""
    has_last_known: bool = False
    """Whether the agent remembers which services the unreachable members offered.

    During a partition, this is True only if all are remembered. At other times, remembering one member's services
    suffices.
    """
    is_outnumbered: bool = False
    """Whether the agent is on the smaller side of a partition. Stays set briefly after recovery.

    The smaller side has strictly less than half of the cluster's recent peak membership.
    """
    is_first_host: bool = False
    """Whether this host seems to be the first to start after the whole cluster was down.

    It has no seed to wait for, and no previous member contacted it in time.
    """

    def allows(self, statement: Statement) -> bool:
        """Return whether the agent's view is complete enough to assert `statement`."""
        if self.staleness is Staleness.NONE:
            return True
        needs = _NEEDS[statement].get(self.staleness)
        if needs is None or (_Needs.LAST_KNOWN in needs and not self.has_last_known):
            return False
        return not (_Needs.HALF_OF_PEAK in needs and self.is_outnumbered)

    def rate(self, availability: Availability) -> Freshness:
        """Return the freshness of an answer about one service."""
        has_evidence = {
            Availability.USABLE: True,
            # The partition itself may fail the check of this instance, while the lost instances work.
            Availability.DOWN: self.allows(Statement.NONE_USABLE),
            # The service was down before the partition. An error would make clients keep all other services, too.
            Availability.UNREACHABLE: self.allows(Statement.NONE_USABLE) or self.allows(Statement.NO_INSTANCE),
            Availability.ABSENT: self.allows(Statement.NO_INSTANCE),
        }
        return self._rate(has_evidence=has_evidence[availability])

    def rate_all(self, availability: Availability) -> Freshness:
        """Return how far clients can trust the agent's list of all services.

        A new agent's empty list is trusted, because the cluster may have no other nodes.
        """
        denies_all = availability is Availability.ABSENT and self.staleness is not Staleness.NEW
        return self._rate(has_evidence=self.allows(Statement.NO_INSTANCE if denies_all else Statement.ALL_SERVICES))

    def _rate(self, *, has_evidence: bool) -> Freshness:
        if not has_evidence:
            return Freshness.UNKNOWN
        return Freshness.CURRENT if self.staleness in {Staleness.NONE, Staleness.NEW} else Freshness.LAST_KNOWN

    @property
    def explanation(self) -> str:
        """Why the agent's data may be stale. Unlike `reason`, this also covers a newly started agent."""
        return self.reason or JUST_STARTED

    @property
    def knows_members(self) -> bool:
        """Whether the agent has its cluster's member list (`Statement.ALL_MEMBERS`)."""
        return self.allows(Statement.ALL_MEMBERS)


class StoreStaleness(msgspec.Struct, frozen=True, array_like=True):
    """Whether an agent may lack keys, because it has not synced its key-value store with a peer."""

    reason: str = ""
    """A message telling the operator why the local key-value store may lack keys. Empty if the store is current."""
    is_partial: bool = False
    """Whether the local key-value store has never held a complete copy of the data."""
    is_starting: bool = False
    """Whether the agent has just started and expects to sync. Reads, writes and handlers wait meanwhile."""
    is_fetched: bool = False
    """Whether the starting agent has fetched the store ahead of its join, so that reads need not wait."""

    @property
    def holds_reads(self) -> bool:
        """Whether reads and new watches must wait."""
        return self.is_starting and not self.is_fetched

    def forbids(self, *, is_empty: bool, is_list: bool) -> bool:
        """Return whether a read must fail, because its result could wrongly omit keys."""
        may_be_wrong = self.is_starting or is_empty or (is_list and self.is_partial)
        return bool(self.reason) and may_be_wrong and not self.is_fetched


class LostMember(msgspec.Struct, frozen=True, array_like=True):
    """A lost member: it was alive within `last_list_timeout`, and has neither returned nor left."""

    member: Member
    """The member as it was last seen alive."""
    at: float
    """When the member was last seen alive."""
    is_fresh: bool = False
    """Whether the agent has just restarted, and has had no time to reach the member."""


class SilentMember(msgspec.Struct, frozen=True):
    """A suspect that has had time to refute the suspicion, and has not done so."""


class LossTracker(msgspec.Struct):
    """Tracks recently failed (lost) members, and how far the number of live members is below its recent peak."""

    timeout: float
    on_change: Callable[[str], None]
    """Called with the name of each member whose entry in `lost` has changed."""
    lost: dict[str, LostMember] = {}
    shortfall: int = 0
    """How many live members the cluster is short of its recent peak size."""
    stale_until: float = -math.inf
    """When the agent will stop suspecting a partition. Infinite while it lacks a majority."""
    is_outnumbered: bool = False
    """Whether the latest partition left this agent on the smaller side. False for an even split."""
    fresh: dict[str, None] = {}
    """The names of the members in `lost` that are `is_fresh`."""
    _reached: int = 0

    def note_loss(self, row: LostMember) -> None:
        """Record that a member has failed."""
        self.shortfall += row.member.name not in self.lost
        self.put(row.member.name, row)

    def put(self, name: str, row: LostMember | None) -> None:
        """Replace or remove an entry of `lost`, without changing the `shortfall`."""
        if row is None:
            del self.lost[name]
        else:
            self.lost[name] = row
        if row is not None and row.is_fresh:
            self.fresh[name] = None
        else:
            self.fresh.pop(name, None)
        self.on_change(name)

    def fill_place(self, name: str) -> None:
        """Count one fewer missing member, because `name` joined, returned or left gracefully."""
        self.shortfall = max(0, self.shortfall - 1)
        if name in self.lost:
            self.put(name, None)

    def expire(self, now: float, started: float) -> bool:
        """Forget members lost for longer than `timeout`, and clear `is_fresh` once the startup grace period is over.

        Return whether the caller must repeat this soon, because `EXPIRED_AT_ONCE` members were due.
        """
        is_late = now >= started + GRACE
        due = (row for row in self.lost.values() if now >= row.at + self.timeout or (row.is_fresh and is_late))
        rows = list(islice(due, EXPIRED_AT_ONCE))
        for row in rows:
            self.put(row.member.name, None if now >= row.at + self.timeout else LostMember(row.member, row.at))
        self.shortfall = min(self.shortfall, len(self.lost))
        return len(rows) == EXPIRED_AT_ONCE

    def follow_minority(self, now: float, alive: int, *, is_answered: bool, is_joining: bool) -> None:
        """Check whether the agent is on the minority side of a partition, and update `stale_until`.

        `alive` is the number of live members, including this agent. That number falls slowly in a partition, because
        failures are detected one by one. So callers pass `is_answered=False` when hardly any probes succeed. A single
        failed member is then enough for the agent to consider itself isolated.

        After the majority returns, missing members get `GRACE` seconds to reconnect, unless the agent `is_joining`.
        """
        reached = alive if is_answered else 1
        if self.lost and 2 * reached <= alive + self.shortfall:
            self.stale_until = math.inf
            self.is_outnumbered = 2 * reached < alive + self.shortfall
        elif self.stale_until == math.inf or (not self.lost and now < self.stale_until):
            has_grace = self.lost and reached > self._reached and not is_joining
            self.stale_until = now + GRACE if has_grace else now
        self._reached = reached


class Facts(msgspec.Struct, frozen=True):
    """Facts about the agent from which `judge` decides whether its view may be stale."""

    uptime: float
    has_exchanged: bool
    """Whether the agent has exchanged state with a peer."""
    awaits_seeds: bool
    """Whether the agent has seeds or `-discover` and is yet to join. False if its only seed is itself."""
    had_cluster: bool
    """Whether the state stored before a restart lists other members."""
    has_last_known: bool
    """Whether any recently failed member offered services."""
    lacking_records: int = 0
    knows_lost: bool = False
    """Whether the agent knows the tags of all lost members. A snapshot has only their names."""


def judge(now: float, facts: Facts, losses: LossTracker) -> Completeness:
    """Decide whether the agent's view of its cluster may be stale, and why."""
    is_minority = now < losses.stale_until
    is_outnumbered = is_minority and losses.is_outnumbered
    if not facts.has_exchanged:
        is_waiting = facts.uptime < NEW_TIME
        # A first host has no seeds. After its restart, only its stored state shows that it has a cluster.
        awaits_old_cluster = facts.had_cluster and (is_waiting or is_minority)
        if facts.awaits_seeds or awaits_old_cluster:
            is_first_host = not (facts.awaits_seeds or is_waiting)
            return Completeness(Staleness.JOINING, NOT_JOINED, facts.has_last_known, is_outnumbered, is_first_host)
        # A first host that was rebuilt has lost that too. If it said "no such service", resolvers would cache that.
        if is_waiting and not (facts.lacking_records or is_minority):
            return Completeness(Staleness.NEW)
    # After a restart of all hosts, the first two that meet have joined, but the others are still booting.
    if facts.uptime < GRACE and (missing := losses.fresh):
        names = f"{counted(len(missing), 'member')} since it started ({first_few(missing, _NAMES_SHOWN)})"
        reason = f"the agent has not been able to reach {names}"
        return Completeness(Staleness.MISSING, reason, facts.has_last_known, is_outnumbered)
    # A member's tags arrive before its registered instances. Meanwhile its services would look empty.
    if facts.lacking_records:
        reason = f"the agent has not fetched the services of {counted(facts.lacking_records, 'member')} yet"
        return Completeness(Staleness.FETCHING, reason, facts.has_last_known, is_outnumbered)
    if is_minority:
        names = f"{counted(len(losses.lost), 'member')} ({first_few(losses.lost, _NAMES_SHOWN)})"
        reason = f"the agent has lost contact with {names}, and may be partitioned"
        return Completeness(Staleness.PARTITIONED, reason, facts.knows_lost, is_outnumbered)
    return Completeness()


def judge_values(completeness: Completeness, *, is_partial: bool, living_peers: int, failed_peers: int) -> str:
    """Return why an unsynced agent may lack keys, or "". Only members with orchestration count as peers."""
    if living_peers:
        return "the agent has not synced its key-value store with another member"
    if failed_peers:
        return "the other members with orchestration failed before the agent could sync its key-value store"
    if completeness.staleness is Staleness.NEW and is_partial:
        return JUST_STARTED
    return "" if completeness.knows_members else completeness.reason


def describe_unsynchronized(completeness: Completeness, values: StoreStaleness) -> str:
    """Return why an agent still lacks its cluster's member list or key-value store; empty if it is ready."""
    if completeness.is_first_host:  # in an ordered cold start, all other hosts wait for it
        return ""
    if not completeness.knows_members:
        return completeness.explanation
    # A first host that was rebuilt has no seeds and no values, and its cluster needs a moment to find it.
    lacks_values = values.is_partial or completeness.staleness is Staleness.NEW
    return values.reason if lacks_values else ""


def infer_freshness(doubt: str, *, has_usable: bool) -> Freshness:
    """Infer how reliable a service lookup is. A non-empty `doubt` means that the agent's view may be stale."""
    if not doubt:
        return Freshness.CURRENT
    return Freshness.LAST_KNOWN if has_usable else Freshness.UNKNOWN


def describe_refusal(kind: Staleness, reason: str) -> str:
    """Return an error message if the agent's view is too stale to safely change the cluster, or ""."""
    if not reason:
        return ""
    match kind:
        case Staleness.JOINING:
            return f"{reason}; fix what serfmp doctor reports, or proceed {WITH_FORCE}"
        case Staleness.FETCHING:
            return f"{reason}; try again in a few seconds"
    # Not -force: after a scale-in, that would also give up the last instance of a service.
    return f"{reason}; use another agent with -rpc-addr, or remove permanently failed members with {REMOVE_FAILED}"
