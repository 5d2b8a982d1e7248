"""Invariants that are checked during each run, from outside of the core.

Every journal write, packet and event is checked. A detector's state is checked after each batch of inputs. `audit`
checks a host completely, which takes longer. The first violation ends the run with a `BrokenError`, which names the
invariant, the host and the time.

The checks span detector restarts, which users must not notice: a new detector must continue from the saved state.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from msgspec import convert

from serfmp.detector.effects import Effect, Log, SendPacket
from serfmp.detector.journal import Changes, KnownEvent, Recovered, SavedNode, SerfMember
from serfmp.detector.swim.node_table import NodeState
from serfmp.detector.swim.suspicion import Suspicion
from serfmp.detector.swim.suspicions import LONG_CHECK_TIME
from serfmp.model.core_config import CONSUMERS
from serfmp.model.events import Event, EventKind, MembersChanged, QueryReceived, UserEventReceived
from serfmp.model.members import MemberStatus
from serfmp.wire.messages import Alive, MessageType, decode_packet_message
from tests.simulator.host import SimulatedHost
from tests.simulator.observable import ObservableCore
from tests.simulator.query_invariants import QueryInvariants

JOIN, UPDATE, REAP = EventKind.MEMBER_JOIN, EventKind.MEMBER_UPDATE, EventKind.MEMBER_REAP
LEAVE, FAILED = EventKind.MEMBER_LEAVE, EventKind.MEMBER_FAILED

NEXT_EVENTS: Final[dict[EventKind | None, frozenset[EventKind]]] = {
    None: frozenset({JOIN}),
    JOIN: frozenset({LEAVE, FAILED, UPDATE}),
    UPDATE: frozenset({LEAVE, FAILED, UPDATE}),
    LEAVE: frozenset({JOIN, REAP}),
    FAILED: frozenset({JOIN, LEAVE, REAP}),  # a late leave intent turns failed into left
    REAP: frozenset({JOIN}),
}
"""Maps each kind of member event to the kinds that may follow it for the same member."""

NEXT_COALESCED: Final[dict[EventKind | None, frozenset[EventKind]]] = {
    None: frozenset({JOIN, LEAVE, FAILED, REAP}),
    JOIN: frozenset({LEAVE, FAILED, UPDATE}),
    UPDATE: frozenset({LEAVE, FAILED, UPDATE}),
    LEAVE: frozenset({JOIN, FAILED, REAP}),
    FAILED: frozenset({JOIN, LEAVE, REAP}),
    REAP: frozenset({JOIN, LEAVE, FAILED, REAP}),
}
"""`NEXT_EVENTS` with coalescing: of several events within one period, only the last is published."""

PRESENT: Final = frozenset({MemberStatus.ALIVE, MemberStatus.LEAVING})
STATUS_AFTER: Final = {JOIN: PRESENT, UPDATE: PRESENT, LEAVE: {MemberStatus.LEFT}, FAILED: {MemberStatus.FAILED}}
"""Statuses that a member may have after each event about it."""

ALIVE_BYTE: Final = int(MessageType.ALIVE)
PART_OVERHEAD: Final = 2
COMPOUND_OVERHEAD: Final = 2
CHECKSUM_OVERHEAD: Final = 5
ROUNDING: Final = 0.002
"""Seconds by which a suspicion may be too short, because timeouts are rounded to milliseconds."""
DELAY: Final = 1.0
"""Seconds by which a suspicion may overrun its timeout, to allow for queuing, brief stalls and one last probe."""

ACKS_AT_LEAST: Final = 16
ACKS_PER_NODE: Final = 4
"""Maximum number of acks that a host may be awaiting, per cluster member.

Each member requests only one indirect probe at a time. The extra room is for duplicated requests.
"""


CALM_TIMEOUTS: Final = 4
"""A member must not be declared failed once it has been fault-free for this many probe timeouts, plus one second."""


class BrokenError(AssertionError):
    """An invariant does not hold: the core or the simulator is wrong."""


class _Observed:
    """What was observed of one agent since its start."""

    def __init__(self) -> None:
        self.nodes: dict[str, tuple[bytes, int, int, int]] = {}
        """The last saved (address, port, incarnation, state) of each node. Nodes that left count as dead."""
        self.ltimes: dict[str, int] = {}
        self.clocks: tuple[int, ...] = (0, 0, 0)
        self.own_event_ltime = 0
        self.minimum = 0
        self.sequences = dict.fromkeys(CONSUMERS, 0)
        self.kinds: dict[str, dict[str, EventKind]] = {name: {} for name in CONSUMERS}
        self.delivered: dict[str, set[tuple[int, str, bytes]]] = {name: set() for name in CONSUMERS}
        self.changed: list[str] = []
        self.suspicions: dict[str, Suspicion] = {}
        self.core: ObservableCore | None = None
        self.left_with: int | None = None
        self.unheard_at = 0.0
        """Last time at which the agent delayed declaring failures, because its peers seemed not to hear it."""


class Invariants:
    """Checks the invariants of a simulated cluster as it runs."""

    def __init__(self) -> None:
        self._observed: defaultdict[SimulatedHost, _Observed] = defaultdict(_Observed)
        self._incarnations: dict[str, int] = {}
        """Highest incarnation that each node has had."""
        self.queries = QueryInvariants(self._fail)
        self.checks = 0
        """Number of detector output batches checked so far."""

    def _fail(self, host: SimulatedHost, rule: str, text: str) -> None:
        raise BrokenError(f"{rule}: at {host.name}, {host.cluster.now:.4f} s: {text}")

    def agent_replaced(self, host: SimulatedHost) -> None:
        """Discard the observations of a host's previous agent."""
        self._observed.pop(host, None)

    # --- saved state --------------------------------------------------------------------------------------------------

    def check_changes(self, host: SimulatedHost, changes: Changes) -> None:
        """Check the state changes that a host's detector has just saved."""
        observed = self._observed[host]
        for key, value in changes.items():
            match key:
                case ("node", str(name)) if value is None:
                    observed.nodes.pop(name, None)
                case ("node", _):
                    self._check_node(host, observed, convert(value, SavedNode))
                case ("member", str(name)) if value is None:
                    observed.ltimes.pop(name, None)
                case ("member", _):
                    self._check_member(host, observed, convert(value, SerfMember))
                case ("known_event", *_) if value is not None:
                    self._check_user_event(host, observed, convert(value, KnownEvent))
                case "clocks":
                    self._check_clocks(host, observed, convert(value, tuple[int, int, int]))
        observed.minimum = max(observed.minimum, int(str(changes.get("event_minimum", 0))))

    def _check_node(self, host: SimulatedHost, observed: _Observed, node: SavedNode) -> None:
        name, address, port, incarnation, state = node.name, node.address, node.port, node.incarnation, node.state
        rank = min(state, NodeState.DEAD)
        before = observed.nodes.get(name)
        if before is not None and before[:2] == (address, port) and before[2:] > (incarnation, rank):
            text = f"{name} went from incarnation, rank {before[2:]} to {(incarnation, rank)}"
            self._fail(host, "Order of states", text)
        if state == NodeState.ALIVE and name != host.name and incarnation > self._incarnations.get(name, 0):
            self._fail(host, "Incarnations", f"{name} is alive with incarnation {incarnation}, which it never had")
        if name == host.name and state in {NodeState.SUSPECT, NodeState.DEAD}:
            self._fail(host, "Own state", "the local node is suspect or dead in its own table")
        observed.nodes[name] = (address, port, incarnation, rank)
        observed.changed.append(name)

    def _check_member(self, host: SimulatedHost, observed: _Observed, row: SerfMember) -> None:
        name, ltime = row.name, row.status_ltime
        if 0 < ltime < observed.ltimes.get(name, 0):  # 0: removed and added again in one batch
            text = f"the status time of {name} fell from {observed.ltimes[name]} to {ltime}"
            self._fail(host, "Status times", text)
        observed.ltimes[name] = ltime

    def _check_clocks(self, host: SimulatedHost, observed: _Observed, values: tuple[int, int, int]) -> None:
        if any(new < old for new, old in zip(values, observed.clocks, strict=True)):
            self._fail(host, "Clocks", f"they went back from {observed.clocks} to {values}")
        observed.clocks = values

    def _check_user_event(self, host: SimulatedHost, observed: _Observed, event: KnownEvent) -> None:
        ltime, name = event.ltime, event.name
        if ltime < observed.minimum:
            self._fail(host, "Old events", f"{name} of time {ltime} was delivered, the minimum is {observed.minimum}")
        if event.own:
            if ltime <= observed.own_event_ltime:
                self._fail(host, "Event times", f"it sent an event of time {ltime} after {observed.own_event_ltime}")
            observed.own_event_ltime = ltime

    # --- events -------------------------------------------------------------------------------------------------------

    def check_event(self, host: SimulatedHost, consumer: str, event: Event) -> None:
        """Check an event delivered to a consumer process, such as rpc, for order and exactly-once delivery."""
        observed = self._observed[host]
        if event.sequence != observed.sequences[consumer] + 1:
            text = f"{consumer} got event {event.sequence} after {observed.sequences[consumer]}"
            self._fail(host, "Exactly once", text)
        observed.sequences[consumer] = event.sequence
        if isinstance(event, MembersChanged):
            for member in event.members:
                last = observed.kinds[consumer].get(member.name)
                allowed = NEXT_COALESCED if host.config.coalesce_period else NEXT_EVENTS
                if event.kind not in allowed[last]:
                    before = "no event" if last is None else last.label
                    self._fail(host, "Member events", f"{event.kind.label} of {member.name} follows {before}")
                observed.kinds[consumer][member.name] = event.kind
        elif isinstance(event, QueryReceived):
            self._check_query(host, observed, consumer, event)
        else:
            self._check_delivery(host, observed, consumer, event)

    def _check_delivery(
        self, host: SimulatedHost, observed: _Observed, consumer: str, event: UserEventReceived
    ) -> None:
        key = (event.ltime, event.name, event.payload)
        if key in observed.delivered[consumer]:
            self._fail(host, "User events", f"{consumer} got {event.name} of time {event.ltime} twice")
        observed.delivered[consumer].add(key)

    def _check_query(self, host: SimulatedHost, observed: _Observed, consumer: str, event: QueryReceived) -> None:
        key = (event.ltime, "", event.id.to_bytes(4))
        if key in observed.delivered[consumer]:
            self._fail(host, "Queries", f"{consumer} got query {event.name} of time {event.ltime} twice")
        observed.delivered[consumer].add(key)
        self.queries.query_delivered(host, event)

    # --- batches ------------------------------------------------------------------------------------------------------

    def check_batch(self, host: SimulatedHost, effects: list[Effect]) -> None:
        """Check a detector's state, and the actions (`effects`) that it has just performed."""
        self.checks += 1
        self.queries.batch_ended(host, effects, host.now)
        core, observed = host.core, self._observed[host]
        if core is None:
            return
        if observed.core is not core:
            observed.core, observed.left_with = core, None
            observed.suspicions = {record.name: record.suspicion for record in core.swim.table if record.suspicion}
        had_left = observed.left_with is not None  # in an earlier batch: in this one, it may have been alive first
        incarnation = core.swim.local.incarnation
        self._incarnations[host.name] = max(incarnation, self._incarnations.get(host.name, 0))
        self._check_own_state(host, core, observed)
        if core.swim.awareness.isolation.is_unheard:
            observed.unheard_at = host.now
        score = core.swim.awareness.score
        if not 0 <= score < host.config.profile.awareness_max_multiplier:
            self._fail(host, "Health score", f"it is {score}")
        for effect in effects:
            if isinstance(effect, SendPacket):
                self._check_packet(host, effect, had_left)
            elif isinstance(effect, Log) and effect.text.startswith("Marking "):
                self._check_declaration(host, observed, effect.text.split()[1])
        if observed.changed:
            for name in observed.changed:
                self._check_suspicion(host, core, observed, name)
            observed.changed = []

    def _check_own_state(self, host: SimulatedHost, core: ObservableCore, observed: _Observed) -> None:
        own, left = core.swim.table.get(host.name), core.swim.local.left
        if own is None or own.state is not (NodeState.LEFT if left else NodeState.ALIVE):
            self._fail(host, "Own state", f"the own record is {own.state.name if own is not None else 'gone'}")
        if left:
            if observed.left_with is None:
                observed.left_with = core.swim.local.incarnation
            elif core.swim.local.incarnation != observed.left_with:
                self._fail(host, "Leaving", "it has a new incarnation after it had left")

    def _check_packet(self, host: SimulatedHost, packet: SendPacket, had_left: bool) -> None:
        parts = packet.parts
        size = sum(map(len, parts)) + (CHECKSUM_OVERHEAD if packet.checksum else 0)
        if len(parts) > 1:
            size += COMPOUND_OVERHEAD + PART_OVERHEAD * len(parts)
        if size > host.config.profile.packet_size or not all(parts):
            self._fail(host, "Packets", f"one has {size} bytes in {len(parts)} parts")
        for part in parts:
            if part[0] == ALIVE_BYTE:
                message = decode_packet_message(part)
                if isinstance(message, Alive) and message.incarnation > self._incarnations.get(message.node, 0):
                    text = f"it sends that {message.node} is alive with incarnation {message.incarnation}"
                    self._fail(host, "Incarnations", text)
                if isinstance(message, Alive) and message.node == host.name and had_left:
                    self._fail(host, "Leaving", "it sends that it is alive after it has left")

    def _check_suspicion(self, host: SimulatedHost, core: ObservableCore, observed: _Observed, name: str) -> None:
        record = core.swim.table.get(name)
        suspicion = record.suspicion if record is not None else None
        if (suspicion is not None) is not (record is not None and record.state is NodeState.SUSPECT):
            self._fail(host, "Suspicion", f"suspicion and state of {name} do not match")
        if suspicion is None:
            observed.suspicions.pop(name, None)
        else:
            if suspicion.timer.callback is None:
                self._fail(host, "Suspicion", f"the suspicion of {name} has no timer")
            observed.suspicions[name] = suspicion

    def _check_declaration(self, host: SimulatedHost, observed: _Observed, name: str) -> None:
        """Check that a member was declared failed within its suspicion timeout's bounds, and really was unreachable."""
        suspicion = observed.suspicions.get(name)
        if suspicion is None:
            self._fail(host, "Suspicion", f"{name} is declared failed without a suspicion")
            return
        window = suspicion.window
        earliest = min(suspicion.started + window.shortest, suspicion.latest) - ROUNDING
        profile, now = host.config.profile, host.now
        unheard_until = observed.unheard_at + 2 * profile.probe_interval
        record = host.running_core.swim.table.get(name)
        check_time = profile.probe_timeout
        if record is not None and record.needs_stream:
            check_time = max(check_time, LONG_CHECK_TIME)
        latest = max(suspicion.started + window.longest, unheard_until) + check_time + DELAY
        if not earliest <= now <= latest:
            text = f"{name} is declared failed at {now:.3f} s, not from {earliest:.3f} to {latest:.3f}"
            self._fail(host, "Suspicion", text)
        if _could_reach(host, name):
            self._fail(host, "Reachable", f"{name} is declared failed, but it runs and can be reached")

    # --- complete checks ----------------------------------------------------------------------------------------------

    def audit(self, host: SimulatedHost) -> None:
        """Check a host's whole member table for consistency, between two loop iterations."""
        core = host.running_core
        observed, table, members = self._observed[host], core.swim.table, core.serf.members
        for record in table:
            self._check_suspicion(host, core, observed, record.name)
            row = members.get(record.name)
            if not record.gone and (row is None or row.status not in PRESENT):
                self._fail(host, "Layers", f"{record.name} is {record.state.name}, the member is not")
            if record.gone and row is not None and row.status in PRESENT:
                self._fail(host, "Layers", f"{record.name} is {record.state.name}, the member is {row.status.label}")
        statuses = [row.status for row in members]
        if {status: count for status, count in members.counts.items() if count} != {
            status: statuses.count(status) for status in set(statuses)
        }:
            self._fail(host, "Counts", f"they are {members.counts}, the rows {statuses}")
        pending = core.serf.coalescing.members
        for consumer in CONSUMERS:
            for row in members:
                kind = observed.kinds[consumer].get(row.name)
                if kind is not None and row.name not in pending and row.status not in STATUS_AFTER.get(kind, ()):
                    text = f"{row.name} is {row.status.label}, the last event for {consumer} was {kind.label}"
                    self._fail(host, "Member events", text)
        outstanding, limit = core.outstanding_acks, ACKS_AT_LEAST + ACKS_PER_NODE * len(table)
        if outstanding > limit:
            self._fail(host, "Leftovers", f"{outstanding} acks are outstanding")

    def check_saved_state(self, host: SimulatedHost) -> None:
        """Check that the saved state, from which a new detector would recover, matches the running core."""
        if host.core is None or host.paused:
            return
        core, found = host.core, Recovered.read(host.saved.items())
        nodes = {record.name: record.saved() for record in core.swim.table}
        members = {row.name: row for row in core.serf.members}
        for rule, inside, outside in (
            ("nodes", nodes, found.node),
            ("members", members, found.member),
            ("clocks", core.serf.clocks, found.clocks),
            ("incarnation", core.swim.local.incarnation, found.incarnation),
            ("lifecycle", core.serf.lifecycle, found.lifecycle),
            ("last event", core.serf.outbox.sequence, found.sequence),
            ("pending members", core.serf.coalescing.members, found.pending_member),
            ("pending events", core.serf.coalescing.events, list(found.pending_event.values())),
        ):
            if inside != outside:
                self._fail(host, "Saved state", f"{rule}: the core has {inside}, the saved state {outside}")


def _could_reach(host: SimulatedHost, name: str) -> bool:
    """Return whether `name` has been running and reachable for so long that `host` must not declare it failed."""
    other = host.cluster.hosts.get(name)
    if other is None or other.core is None or other.lifecycles or not (_knows(host, other) and _knows(other, host)):
        return False
    network = host.cluster.network
    calm_since = max(host.disturbed, other.disturbed, network.changed)
    calm = CALM_TIMEOUTS * host.config.profile.probe_timeout + 1.0
    return network.are_linked(host.name, name) and host.cluster.now - calm_since > calm


def _knows(host: SimulatedHost, other: SimulatedHost) -> bool:
    """Return whether `host` knows the true address of `other`, rather than that of a node with the same name."""
    record = host.running_core.swim.table.get(other.name)
    return record is not None and record.endpoint == other.endpoint
