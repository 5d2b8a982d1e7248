"""Removes members that have been gone for long, and looks for those that may be back.

See docs/internals/protocol/serf.md, Reaper.

A failed member is kept for `reconnect_timeout`, one that left for `tombstone_timeout`.

At each reconnect interval, the node tries to reach one failed member. The fewer members have failed, the more often it
skips this, because in a large cluster other nodes try, too.

A partition that lasts longer than these timeouts leaves two halves that do not know each other. Therefore, at each heal
interval, the node tries one address that once belonged to the cluster: the configured seeds, and the last `SEEDS`
addresses of members that were reaped as failed. An address is no identity, because another cluster may have it now:

* Where a member is known to have been, state is exchanged only with a node that answers to that member's name.
* A seed where no member was ever seen, and a host name, which the operator keeps up to date, is joined in any case.
* Where a member has left, `Search` decides, because that member may have been removed on purpose.
* An address is given up `SEARCH_PERIOD` after the member was last there, or the seed last answered.

After a restart of the agent, `Rejoining` finds the cluster (docs/internals/protocol/serf.md, Auto-rejoin after
restart). The members in the snapshot are tried in random order, `AT_ONCE` at a time, the first `OLDEST` of the snapshot
before the others, which may have been invented. A node must answer to the name of the member, because its address may
now belong to another cluster. The search is repeated for `SEARCH_PERIOD`, until each of them is a member again or is
known to have left: the first one that is found may know only a part of the cluster.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Annotated, Final

import msgspec

from serfmp.backoff import doubled
from serfmp.bound import Bound
from serfmp.detector.records import SerfMember
from serfmp.detector.serf.layer import Serf
from serfmp.detector.serf.search import SEARCH_PERIOD, Search
from serfmp.detector.swim.context import Context, Ticker
from serfmp.detector.swim.swim import Swim
from serfmp.errors import UserError
from serfmp.model.members import Lifecycle, MemberStatus
from serfmp.wire.address import join_host_port, to_text
from serfmp.wire.join_address import describe_seed, normalize_address, parse_join_address

SEEDS: Final[Annotated[int, Bound("the oldest is forgotten", "serfmp.seeds.forgotten")]] = 64
"""Maximum number of addresses of lost members that are tried again."""

REAPED_AT_ONCE: Final = 256
"""Maximum number of members that are removed in one loop iteration."""

REAP_PAUSE: Final = 0.1
"""Seconds between two batches of `REAPED_AT_ONCE` removals."""

AT_ONCE: Final = 3
"""Number of members of the snapshot that are tried at the same time."""

OLDEST: Final = 64
"""Number of members at the start of the snapshot that are tried first. Later ones may have been invented."""

TRIED_WITH_PEERS: Final = 6
"""Maximum number of attempts in one search while the node is not alone: its peers look for the same members."""

REJOIN_PAUSE: Final = 5.0
"""Seconds before the second search for members of the snapshot, doubled for each further one."""

LONGEST_PAUSE: Final = 300.0
"""Maximum seconds between two searches for members of the snapshot."""


class _Place(msgspec.Struct):
    """An address where the cluster may be found again."""

    member: str
    """Name of the member that was last there; empty if none is known."""
    last_seen: float
    is_seed: bool = False


class Reaping:
    """The timers that remove members and look for others."""

    def __init__(
        self,
        context: Context,
        swim: Swim,
        serf: Serf,
        search: Search,
        lost: Mapping[str, tuple[str, float]],
        snapshot: Mapping[str, str],
    ) -> None:
        """Create the timers. `lost`: see `Recovered`. `snapshot`: addresses of the snapshot's members, by name."""
        self._context = context
        self._swim = swim
        self._serf = serf
        self._search = search
        config = context.config
        self._places = {
            normalize_address(seed, config.default_port): _Place("", context.now, True) for seed in config.seeds
        }
        for member, address in snapshot.items():
            if address in self._places:
                self._places[address].member = member
        for address, (member, last_seen) in lost.items():
            self._places.setdefault(address, _Place(member, last_seen)).member = member
        serf.members.on_remove = self._note_removal
        for period, step in (
            (config.reap_interval, self._reap),
            (config.reconnect_interval, self._reconnect),
            (config.heal_interval, self._heal),
        ):
            Ticker(context, period, step)

    # --- reaping ------------------------------------------------------------------------------------------------------

    def _reap(self) -> None:
        config, now = self._context.config, self._context.now
        limits = {MemberStatus.FAILED: config.reconnect_timeout, MemberStatus.LEFT: config.tombstone_timeout}
        if not any(self._serf.members.counts[status] for status in limits):
            return
        expired = (row for row in self._serf.members if row.status in limits and now - row.left_at > limits[row.status])
        due = list(islice(expired, REAPED_AT_ONCE))
        for row in due:
            self._context.count("serfmp.member.reaped")
            self._serf.members.reap(row)
        if len(due) == REAPED_AT_ONCE:
            self._context.after(REAP_PAUSE, self._reap)

    def _note_removal(self, row: SerfMember) -> None:
        """Store the address of a failed member that is removed from the table."""
        self._search.note_removal(row)
        address = _address(row)
        place = self._places.get(address)
        if place is not None and place.is_seed:
            self._note_seed(place, row)
        elif row.status is MemberStatus.FAILED:
            lost = [address for address, other in self._places.items() if not other.is_seed]
            if place is None and len(lost) >= SEEDS:
                if not row.answered:
                    return
                self._give_up(lost[0])
                self._context.count("serfmp.seeds.forgotten")
            self._places[address] = _Place(row.name, row.left_at)
            self._context.changes["lost", address] = row.name, row.left_at

    def _note_seed(self, seed: _Place, row: SerfMember) -> None:
        """Note that a member is, or was, at the address of a seed.

        A member that never answered may be invented: it does not replace another one.
        """
        answered, last_seen = row.answered, row.left_at
        if row.is_there:
            record = self._swim.table.get(row.name)
            answered, last_seen = record is not None and record.answered, self._context.now
        if row.name != seed.member:
            if seed.member and not (answered and last_seen >= seed.last_seen):
                return
            seed.member = row.name
            self._context.changes["lost", _address(row)] = seed.member, seed.last_seen
        seed.last_seen = max(last_seen, seed.last_seen)

    def _give_up(self, address: str) -> None:
        del self._places[address]
        self._context.changes["lost", address] = None

    # --- looking for others -------------------------------------------------------------------------------------------

    def _reconnect(self) -> None:
        """Exchange state with one failed member."""
        members, context = self._serf.members, self._context
        failed = [row for row in members if row.status is MemberStatus.FAILED]
        if not failed or self._serf.lifecycle is not Lifecycle.ALIVE:
            return
        alive = members.size() - len(failed) - members.counts[MemberStatus.LEFT]
        if context.rng.random() > len(failed) / max(1, alive):
            context.log("DEBUG", "serf", "forgoing reconnect for random throttling")
            return
        row = context.rng.choice(failed)
        endpoint = to_text(row.address), row.port
        context.log("INFO", "serf", f"attempting reconnect to {row.name} {join_host_port(*endpoint)}")
        self._swim.push_pull.exchange(endpoint, lambda _error: None, join=True, name=row.name)

    def _heal(self) -> None:
        if self._serf.lifecycle is not Lifecycle.ALIVE:
            return
        context, there = self._context, set()
        for row in self._serf.members:
            address = _address(row)
            place = self._places.get(address)
            if place is not None and place.is_seed:
                self._note_seed(place, row)
            if row.is_there:
                there.add(address)
        oldest = context.now - SEARCH_PERIOD
        candidates = []
        for address, place in list(self._places.items()):
            if address in there or place.last_seen < oldest:
                if not place.is_seed:
                    self._give_up(address)
            elif not self._serf.members.is_there(place.member):
                candidates.append((address, place))
        if candidates:
            context.count("serfmp.seeds.tried")
            self._try(*context.rng.choice(candidates))

    def _try(self, address: str, place: _Place) -> None:
        context, member = self._context, place.member
        if self._search.has_left(address):
            self._search.visit_seed(address)
            return
        if member:
            context.log("DEBUG", "serf", f"looking for the lost member {member} at {address}")
            parsed = parse_join_address(address, context.config.default_port)
            self._swim.push_pull.exchange((parsed.host, parsed.port), self._healed, join=True, name=member)
            return

        def joined(contacted: int, error: str) -> None:
            if contacted:
                place.last_seen = context.now
            self._healed(error)

        context.log("DEBUG", "serf", f"looking for a lost part of the cluster at {describe_seed(address)}")
        self._swim.joiner.join((address,), lambda: None, joined)

    def _healed(self, error: str) -> None:
        if not error and self._serf.lifecycle is Lifecycle.ALIVE:
            self._serf.broadcast_join()


class Rejoining:
    """The search for the members in `alive`, which contains their addresses by name."""

    def __init__(self, context: Context, swim: Swim, serf: Serf, alive: Mapping[str, str]) -> None:
        self._context = context
        self._swim = swim
        self._serf = serf
        self._missing = {name: address for name, address in alive.items() if name != context.config.node}
        self._untried: list[str] = []
        self._running = self._tried = 0
        self._pause = REJOIN_PAUSE
        self._until = context.now + SEARCH_PERIOD if context.departures.long_rejoin else context.now
        if alive:
            context.after(0.0, self._begin)

    def _is_missing(self, name: str) -> bool:
        """Return whether a member is unknown, and is not known to have left."""
        intent = self._serf.members.intents.get(name)
        return self._serf.members.get(name) is None and not (intent is not None and intent.leaving)

    def _begin(self) -> None:
        if self._serf.lifecycle is not Lifecycle.ALIVE:
            return
        names = list(self._missing)
        oldest, others = names[:OLDEST], names[OLDEST:]
        for group in (oldest, others):
            self._context.rng.shuffle(group)
        is_alone = not self._serf.members.others_alive()
        self._untried = others + oldest if is_alone else self._context.rng.sample(names, len(names))
        self._tried = 0
        self._continue()

    def _continue(self) -> None:
        """Start further attempts. After the last one, plan the next search."""
        context, is_alone = self._context, not self._serf.members.others_alive()
        limit = TRIED_WITH_PEERS if context.departures.long_rejoin else 0
        while self._untried and self._running < AT_ONCE and (is_alone or self._tried < limit):
            name = self._untried.pop()
            if self._is_missing(name):
                self._try(name, self._missing[name])
        if self._running:
            return
        if is_alone:
            context.log("WARN", "serf", "Failed to re-join any previously known node")
        self._missing = {name: address for name, address in self._missing.items() if self._is_missing(name)}
        if self._missing and context.now < self._until:
            context.after(self._pause, self._begin)
            self._pause = doubled(self._pause, LONGEST_PAUSE)

    def _try(self, name: str, address: str) -> None:
        context, members = self._context, self._serf.members

        def done(error: str) -> None:
            self._running -= 1
            if not error and members.is_there(name) and not context.is_repeated("re-joined", REJOIN_PAUSE):
                context.log("INFO", "serf", f"Re-joined to previously known node: {name}: {address}")
            self._continue()

        try:
            parsed = parse_join_address(address, context.config.default_port)
        except UserError as error:
            context.log("WARN", "serf", f"Failed to re-join '{name}': {error}")
            return
        if parsed.literal:
            context.log("INFO", "serf", f"Attempting re-join to previously known node: {name}: {address}")
            self._running += 1
            self._tried += 1
            self._swim.push_pull.exchange((parsed.host, parsed.port), done, join=True, name=name)


def _address(row: SerfMember) -> str:
    return join_host_port(to_text(row.address), row.port)
