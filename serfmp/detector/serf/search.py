"""Looks for the other members while the node is alone, or misses seeds.

See docs/concepts/seeds.md, Finding the others again.

The search begins with the agent, and again when the last other member or a seed is gone. A lone node visits its seeds
and the members that it remembers. A node with peers visits only missing seeds and members of its snapshot, only for
`EAGER_PERIODS`, and shares this work with its peers: after a restart of all agents, they may have formed two groups.

A visit has three steps, all by TCP, because an ack by UDP may carry the gossip of another cluster:

1. *Knock*: a ping with a short timeout, so that an address that drops packets is tried again soon.
2. *Inspect*: read the state of the node there, without sending ours. See `_belongs` for the decision. A seed where no
   member has ever been is joined without this step, as `-retry-join` does it.
3. Exchange state.

A lone node also exchanges state with a member that pings it: that member has not noticed its restart.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Annotated, Final, NamedTuple

from serfmp.bound import Bound
from serfmp.detector.effects import Endpoint
from serfmp.detector.records import SerfMember
from serfmp.detector.serf.layer import Serf
from serfmp.detector.serf.seeds import Seeds
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.node_table import NodeState
from serfmp.detector.swim.push_pull import SLICE
from serfmp.detector.swim.swim import Swim
from serfmp.detector.swim.timers import NO_TIMER
from serfmp.errors import RemoteError, UserError
from serfmp.model.members import Lifecycle, MemberStatus
from serfmp.wire.address import join_host_port, to_text
from serfmp.wire.join_address import describe_seed, parse_join_address, shared_form
from serfmp.wire.push_pull import PushPullReader
from serfmp.wire.serf_state import read_push_pull_state
from serfmp.wire.snapshot import SnapshotState

SEARCH_PERIOD: Final = 7 * 86400.0
"""Seconds for which lost members and silent seeds are tried. To merge the parts of a cluster later, join them."""
EAGER_PERIODS: Final = 300
"""Probe periods from the start of a search in which its pauses are at most `SHORT_PAUSE`."""
FIRST_PAUSE: Final = 0.25
SHORT_PAUSE: Final = 2.0
LONG_PAUSE: Final = 30.0
"""First pause between two rounds, the longest within `EAGER_PERIODS`, and the longest of all. In probe periods."""
KNOCK_PERIODS: Final = 2
"""Timeout of a knock in probe periods. Linux repeats the first packet of a connection after 1 s, then after 3 s."""
LINGER_PERIODS: Final = 5
"""Probe periods after its leave in which a member may still send pings."""
SEARCHERS: Final = 3
"""Average number of the members of a cluster that look for a missing seed in one round."""
VISITED_PER_ROUND: Final = 4
"""Number of remembered members that are visited in one round, and of the addresses of each seed."""
REMOVED_LIMIT: Final[Annotated[int, Bound("the oldest is forgotten")]] = 256
"""Maximum number of pruned or reaped members that are remembered because they had the address of a seed."""


class _Known(NamedTuple):
    """The member that was last at an address."""

    name: str
    has_left: bool


class Search:
    """The rounds of the search, and the visits in progress."""

    def __init__(self, context: Context, swim: Swim, serf: Serf, snapshot: SnapshotState) -> None:
        self._context = context
        self._swim = swim
        self._serf = serf
        self.seeds = Seeds(context, serf)
        self._snapshot = self._parse(snapshot.alive)
        """The members of the snapshot that have not been seen since the start."""
        is_wanted = bool(context.config.seeds) and not self._snapshot
        self._former = self._parse(snapshot.former if is_wanted else {})
        """The same for the members from before the node's own leave. A node without seeds wants no cluster."""
        self._removed: dict[Endpoint, _Known] = {}
        self._stopped: dict[Endpoint, str] = {}
        """Names of the members at the endpoints of seeds that have left by themselves, as a stopped service does."""
        self._own: set[Endpoint] = {(to_text(context.config.address), context.config.port)}
        self._aliases: set[Endpoint] = set()
        """Endpoints of seeds that lead to a member which advertises another one."""
        self._silent: set[Endpoint] = set()
        """Endpoints of seeds that did not answer the last knock."""
        self._busy: set[Endpoint | str] = set()
        """Endpoints that are being visited, and seeds that are being looked up."""
        self._began = context.now
        self._timer = NO_TIMER
        swim.joiner.on_end = self.seeds.note_join
        serf.is_join_running = lambda: swim.joiner.is_running
        if context.departures.search:
            serf.members.on_gone = self._note_gone
            swim.responder.pinged_by = self._handle_ping
            self._begin()

    def _parse(self, addresses: Mapping[str, str]) -> dict[Endpoint, _Known]:
        """Return the other members of a snapshot by endpoint. `Rejoining` logs invalid addresses."""
        config, parsed = self._context.config, {}
        for name, address in addresses.items():
            try:
                host, port, literal = parse_join_address(address, config.default_port)
            except UserError:
                continue
            if literal and name != config.node:
                parsed[host, port] = _Known(name, has_left=False)
        return parsed

    # --- rounds -------------------------------------------------------------------------------------------------------

    def _note_gone(self, row: SerfMember) -> None:
        is_seed = _endpoint(row) in self.seeds.all_endpoints()
        self._stopped.pop(_endpoint(row), None)
        if is_seed and row.status is MemberStatus.LEFT:
            self._stopped[_endpoint(row)] = row.name
        if is_seed or not self._serf.members.others_alive():
            self._begin()

    def note_removal(self, row: SerfMember) -> None:
        """Remember a member that is removed from the table, if a seed leads to its address."""
        if _endpoint(row) in self.seeds.all_endpoints():
            if len(self._removed) >= REMOVED_LIMIT:
                del self._removed[next(iter(self._removed))]
            self._removed[_endpoint(row)] = _Known(row.name, row.status is MemberStatus.LEFT)
        for remembered in (self._snapshot, self._former, self._stopped):
            remembered.pop(_endpoint(row), None)

    def _begin(self) -> None:
        self._began = self._context.now
        self._aliases.clear()
        self._timer.cancel()
        self._plan()

    def _plan(self) -> None:
        period = self._context.profile.probe_interval
        lasted = (self._context.now - self._began) / period
        if lasted < EAGER_PERIODS:
            pause = min(max(FIRST_PAUSE, lasted / 10), SHORT_PAUSE)
        else:
            pause = min(lasted / 100, LONG_PAUSE)
        self._timer = self._context.after(pause * period, self._round)

    def _round(self) -> None:
        context, members = self._context, self._serf.members
        is_alone = not members.others_alive()
        limit = SEARCH_PERIOD if is_alone else EAGER_PERIODS * context.profile.probe_interval
        if self._serf.lifecycle is not Lifecycle.ALIVE or context.now - self._began > limit:
            return
        present = self._find_present()
        seeds = [seed for seed, ends in self.seeds.endpoints.items() if is_alone or not ends or set(ends) - present]
        remembered = [endpoint for endpoint in self._find_remembered(is_alone) if endpoint not in present]
        if not seeds and not remembered:
            return
        self._plan()
        if context.rng.random() * members.counts[MemberStatus.ALIVE] < SEARCHERS:
            for seed in seeds:
                self.visit_seed(seed)
            self._visit_some(remembered, "")

    def _find_present(self) -> set[Endpoint]:
        """Return the endpoints at which there is nothing to look for."""
        return self._own | self._aliases | {_endpoint(row) for row in self._serf.members if row.is_there}

    def _find_remembered(self, is_alone: bool) -> list[Endpoint]:
        members = self._serf.members
        for remembered in (self._snapshot, self._former):
            for endpoint, (name, _) in list(remembered.items()):
                intent = members.intents.get(name)
                if members.get(name) is not None or (intent is not None and intent.leaving):
                    del remembered[endpoint]
        gone = [_endpoint(row) for row in members if not row.is_there] if is_alone else []
        return [*self._snapshot, *self._former, *gone]

    def _find_known(self) -> dict[Endpoint, _Known]:
        """Return the last member at each address. One that is there has precedence, then one that has gone later."""
        rows = sorted(self._serf.members, key=lambda row: (row.is_there, row.left_at))
        listed = {_endpoint(row): _Known(row.name, row.status is MemberStatus.LEFT) for row in rows}
        return self._snapshot | self._removed | listed

    def find_unmet_seeds(self) -> list[str]:
        """Return the seeds that have never answered, and at whose addresses no member is known to be or have been."""
        met = self._own | self._aliases | self.seeds.reached | self._removed.keys()
        met |= {_endpoint(row) for row in self._serf.members}
        return [describe_seed(seed) for seed, endpoints in self.seeds.endpoints.items() if met.isdisjoint(endpoints)]

    def has_left(self, seed: str) -> bool:
        """Return whether a seed leads to the address of a member that was removed on purpose."""
        known = self._find_known()
        return any(known[endpoint].has_left for endpoint in self.seeds.endpoints.get(seed, ()) if endpoint in known)

    # --- visits -------------------------------------------------------------------------------------------------------

    def visit_seed(self, seed: str) -> None:
        """Look up a seed, and visit its addresses at which no member is present."""

        def visit(endpoints: list[Endpoint], error: str) -> None:
            self._busy.discard(seed)
            if error:
                self.seeds.set_lookup_error(seed, error)
                return
            self.seeds.set_endpoints(seed, endpoints)
            present = self._find_present()
            self._visit_some([endpoint for endpoint in endpoints if endpoint not in present], seed)

        if seed not in self._busy:
            self._busy.add(seed)
            self._swim.joiner.find_endpoints(seed, visit)

    def _visit_some(self, endpoints: list[Endpoint], seed: str) -> None:
        context = self._context
        for endpoint in context.rng.sample(endpoints, min(len(endpoints), VISITED_PER_ROUND)):
            if endpoint not in self._busy:
                self._knock(endpoint, seed)

    def _knock(self, endpoint: Endpoint, seed: str) -> None:
        context = self._context
        ping = context.create_ping("")  # any agent answers it, and none logs a warning
        context.forget_ping(ping)

        def end(error: str) -> None:
            self._busy.discard(endpoint)
            if error and seed:
                self.seeds.set_error(seed, f"Failed to join {endpoint[0]}: {error}")

        def knocked(error: str) -> None:
            # A join that waits for a busy seed is not repeated. One whose first packets were dropped may wait for long.
            is_joining = self._swim.joiner.is_contacting(endpoint) and endpoint not in self._silent
            if error and seed:
                self._silent = (self._silent | {endpoint}) & self.seeds.all_endpoints()
            else:
                self._silent.discard(endpoint)
            if error or is_joining or endpoint in self._find_present():
                end(error)
            elif seed and endpoint not in self._find_known() and endpoint not in self.seeds.reached:
                self._exchange(endpoint, seed)
            else:
                self._swim.push_pull.inspect(endpoint, partial(self._inspect, endpoint, seed), end)

        self._busy.add(endpoint)
        context.count("serfmp.search.visits")
        context.ping_by_stream(ping, endpoint, KNOCK_PERIODS * context.profile.probe_interval, knocked)

    def _inspect(self, endpoint: Endpoint, seed: str, reader: PushPullReader) -> Iterator[int]:
        alive: dict[Endpoint, str] = {}
        listed: set[Endpoint] = set()
        try:
            while reader.remaining:
                for entry in reader.take(SLICE):
                    place = to_text(entry.alive.address), entry.alive.port
                    listed.add(place)
                    if entry.state < NodeState.DEAD:
                        alive[place] = entry.alive.node
                yield SLICE
            state = yield from read_push_pull_state(reader.user_state)
        except RemoteError:
            self._busy.discard(endpoint)
            return
        is_leaving = endpoint in listed and endpoint not in alive
        is_self = list(alive.values()) == [self._context.config.node]
        if is_self and not is_leaving:
            self._aliases.add(endpoint)
        if not is_leaving and not is_self and self._belongs(endpoint, alive, set(state.seeds)):
            self._exchange(endpoint, seed)
        else:
            self._busy.discard(endpoint)

    def _belongs(self, endpoint: Endpoint, alive: Mapping[Endpoint, str], their_seeds: set[str]) -> bool:
        """Return whether a node with these living members and seeds belongs to this cluster.

        Name and address of a member that left are not enough: it may have been started alone, or in another cluster.
        """
        if not their_seeds.isdisjoint(map(shared_form, self.seeds.endpoints)):
            return True
        # The first host often has no seeds, so it runs alone after a reboot. A cluster that does without it waits until
        # the eager search has ended: by then an operator who has removed the host can have changed the seeds.
        is_late = self._context.now - self._began >= EAGER_PERIODS * self._context.profile.probe_interval
        if alive == {endpoint: self._stopped.get(endpoint)} and (is_late or not self._serf.members.others_alive()):
            return True
        known = self._find_known()
        # Otherwise the local node may have been moved to another cluster after its leave.
        if (self.seeds.all_endpoints() - self._own) & self._former.keys():
            known = self._former | known
        shared = [known[place] for place, name in alive.items() if place in known and known[place].name == name]
        if len(shared) > 1 or any(not member.has_left for member in shared):
            return True
        return bool(shared) and any(join_host_port(*place) in their_seeds for place in known if place != endpoint)

    def _exchange(self, endpoint: Endpoint, seed: str) -> None:
        context, serf = self._context, self._serf
        if serf.lifecycle is not Lifecycle.ALIVE:
            return
        known = self._find_known().get(endpoint)
        if not serf.members.others_alive() and (known is None or known.has_left):
            serf.withhold_events()
        alive_before = serf.members.counts[MemberStatus.ALIVE]

        def end(error: str) -> None:
            self._busy.discard(endpoint)
            if error:
                if seed:
                    self.seeds.set_error(seed, f"Failed to join {endpoint[0]}: {error}")
                return
            if seed:
                self.seeds.reached.add(endpoint)
            if serf.members.counts[MemberStatus.ALIVE] > alive_before and serf.lifecycle is Lifecycle.ALIVE:
                context.log("INFO", "serf", f"Found members of the cluster at {join_host_port(*endpoint)}")
                serf.broadcast_join()
            elif seed and serf.members.others_alive() and endpoint not in self._find_known():
                self._aliases.add(endpoint)

        self._swim.push_pull.exchange(endpoint, end, join=True)

    # --- pings --------------------------------------------------------------------------------------------------------

    def _handle_ping(self, name: str, endpoint: Endpoint) -> None:
        """Exchange state with a member that has probed the local node by name, if the node is alone."""
        context, members = self._context, self._serf.members
        period, row = context.profile.probe_interval, members.get(name)
        if members.others_alive() or self._serf.lifecycle is not Lifecycle.ALIVE or endpoint in self._busy:
            return
        if row is not None and (row.is_there or context.now - row.left_at < LINGER_PERIODS * period):
            return
        # Without a key, any host can name another one as the source of its ping.
        is_credible = context.config.trusts_peers or context.sender == endpoint
        if is_credible and not context.is_repeated("pinged while alone", period):
            self._busy.add(endpoint)
            self._swim.push_pull.exchange(endpoint, lambda _error: self._busy.discard(endpoint), join=True, name=name)


def _endpoint(row: SerfMember) -> Endpoint:
    return to_text(row.address), row.port
