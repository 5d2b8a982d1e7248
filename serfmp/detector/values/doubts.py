"""Decides whether the agent may say that a key does not exist, and publishes that as its `ValuesDoubt`.

The agent is sure once it has *compared* its map: it has had everything that a peer had at one moment. An equal sum
shows that, and so does a have whose entries have all arrived. It stays sure until it stops, also in a partition.

A peer that began without entries and has not compared either is no evidence: two new nodes would agree that there are
no values. But in a new cluster all are like that, so they count together.

An agent without peers is sure while it knows its cluster and no other member there has orchestration.

Neither exception holds for an empty map while a seed has never answered, because all values may be behind that seed. A
write or the end of the search for the seed ends this doubt, so that a new cluster with a dead seed can begin.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from serfmp.detector.effects import RowChanged
from serfmp.detector.serf.contact import Contact
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.timers import NO_TIMER
from serfmp.detector.values.exchange import ValueExchange
from serfmp.detector.values.peers import ValuePeers
from serfmp.model.outlook import Doubt
from serfmp.model.values import VALUES_DOUBT_TABLE, ValuesDoubt
from serfmp.values.value_map import WRITER_LIMIT, ValueMap
from serfmp.wire.value_messages import Standing, ValuesDigest, ValuesHave, Write, hash_write

PROBE_INTERVAL: Final = 2.0
"""Seconds between two haves of an agent in doubt. They work without UDP, and with peers of version 0.2.0."""

UNKNOWN_HASH: Final = (1).to_bytes(8, "big")
"""A hash that no peer has. In a have, it makes the peer reply with its own, even if the maps are equal."""

WITNESSES: Final = 16
"""Number of peers without a complete map that stand for all of a large new cluster."""

WITNESS_TIME: Final = 10.0
"""Seconds for which the agent looks for a complete map before it believes these peers."""

SEEDS_INTERVAL: Final = 0.2
"""Minimum seconds between two looks at the seeds. Each reads the whole member table."""


class Doubts:
    """The doubt of one agent. The owner calls `judge` at the end of each batch."""

    def __init__(
        self,
        context: Context,
        values: ValueMap,
        peers: ValuePeers,
        exchange: ValueExchange,
        contact: Contact,
        standing: Standing,
    ) -> None:
        self._context = context
        self._values = values
        self._peers = peers
        self._exchange = exchange
        self._contact = contact
        self._has_compared = standing is Standing.SURE
        self._is_partial = standing is Standing.PARTIAL
        self._had_peers = any(entry.writer != context.config.node[:WRITER_LIMIT] for entry in values.entries.values())
        self._awaited: set[bytes] = set()
        """Hashes in the last have of a peer with a complete map whose entries have not arrived."""
        self._witnesses: set[str] = set()
        """Peers without a complete map that have no more than this agent."""
        self._believe_at = math.inf
        self._silent_seed = ""
        """A seed that has never answered, while that is a reason for doubt."""
        self._seeds_due = -math.inf
        self._probe_at = math.inf
        self._timer = NO_TIMER
        self.doubt = ValuesDoubt()
        self.judge()
        self._save()

    # --- evidence -----------------------------------------------------------------------------------------------------

    def note_digest(self, digest: ValuesDigest) -> None:
        """Take a digest that was merged as evidence, and give evidence to a peer that needs it."""
        if not self._has_compared and digest.total == self._values.total:
            self._note_equal(digest.sender, digest.standing)
            self.judge()
        if self._has_compared and digest.standing is not Standing.SURE:
            self._exchange.send_digest([digest.sender])

    def note_have(self, have: ValuesHave) -> None:
        """Take a have as evidence, now or when its entries have arrived."""
        if self._has_compared:
            return
        lacking = have.split() - {UNKNOWN_HASH, *(entry.digest for entry in self._values.entries.values())}
        if not lacking:
            self._note_equal(have.sender, have.standing)
        elif have.standing is not Standing.PARTIAL:
            self._awaited = lacking

    def note_entries(self, writes: Iterable[Write]) -> None:
        """Take entries that have arrived as evidence, also those that lost or were refused."""
        if self._awaited:
            self._awaited -= {hash_write(write) for write in writes if write[0].isascii()}
            self._has_compared |= not self._awaited

    def _note_equal(self, peer: str, standing: Standing) -> None:
        if standing is not Standing.PARTIAL:
            self._has_compared = True
        elif len(self._witnesses) < WITNESSES:
            self._witnesses.add(peer)
            self._believe_at = min(self._believe_at, self._context.now + WITNESS_TIME)

    def _follow_seeds(self) -> None:
        if self._values.entries or self._has_compared:
            self._silent_seed = ""
        elif self._context.now >= self._seeds_due:
            self._seeds_due = self._context.now + SEEDS_INTERVAL
            self._silent_seed = next(iter(self._contact.find_awaited_seeds()), "")
            if not self._silent_seed:
                self._seeds_due = math.inf
            elif self._witnesses:  # the members behind the seed need their time, too
                self._believe_at = self._context.now + WITNESS_TIME

    def _is_new_cluster(self) -> bool:
        peers = self._peers
        if not self._witnesses or self._silent_seed or not self._contact.outlook.knows_members:
            return False
        if len(self._witnesses) >= WITNESSES and self._context.now >= self._believe_at:
            return True
        return bool(peers.names) and not peers.failed and self._witnesses.issuperset(peers.names)

    # --- the verdict --------------------------------------------------------------------------------------------------

    def judge(self) -> None:
        """Publish a change of the doubt, and look for evidence while there is one."""
        if self._has_compared and self._exchange.standing is Standing.SURE:
            return
        context = self._context
        self._follow_seeds()
        self._has_compared = self._has_compared or self._is_new_cluster()
        reason = "" if self._has_compared else self._find_reason()
        if not reason:
            self._is_partial = not self._values.entries
        doubt = ValuesDoubt(reason, bool(reason) and self._is_partial)
        if doubt != self.doubt:
            self.doubt = doubt
            context.effects.append(RowChanged(VALUES_DOUBT_TABLE, "", doubt))
            context.gauge("serfmp.values.doubt", int(bool(reason)))
        standing = Standing.SURE if self._has_compared else Standing.PARTIAL if self._is_partial else Standing.OLD
        if standing is not self._exchange.standing:
            self._exchange.standing = standing
            self._save()
        if self._has_compared:
            self._awaited, self._witnesses = set(), set()
        elif self._peers.names and self._timer.callback is None:
            self._probe_at = min(self._probe_at, context.now + PROBE_INTERVAL)
            self._timer = context.after(context.profile.gossip_interval, self._look_for_evidence)

    def _save(self) -> None:
        self._context.changes["values_standing"] = self._exchange.standing.value

    def _find_reason(self) -> str:
        outlook = self._contact.outlook
        if self._silent_seed and outlook.knows_members:
            return f"the agent has found no values, and has not reached the seed {self._silent_seed}"
        if self._peers.names:
            return "the agent has not compared its values with another member"
        if self._peers.failed:
            return "the other members with orchestration have failed before the agent could compare its values"
        if not outlook.knows_members or (self._had_peers and outlook.doubt in {Doubt.NEW, Doubt.MISSING}):
            return outlook.reason or "the agent has just started, and has not met the other writers of its values"
        return ""

    def _look_for_evidence(self) -> None:
        context, peers = self._context, self._peers
        if self._has_compared:
            return
        self._exchange.send_digest(peers.choose(context.profile.gossip_nodes))
        if context.now >= self._probe_at:
            self._probe_at = context.now + PROBE_INTERVAL
            if others := [name for name in peers.names if name not in self._witnesses]:
                self._exchange.send_have(context.rng.choice(others), extra=UNKNOWN_HASH)
        self.judge()
