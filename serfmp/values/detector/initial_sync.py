"""Decides whether the local key-value store has synced with a peer, and publishes a `ValuesDoubt`.

The store is synced once it holds everything that a peer had at some moment: either their checksums match, or every
entry that the peer listed has arrived. It then counts as synced until the agent stops, even in a partition.

Matching a peer that started empty and is itself unsynced proves nothing: two new nodes would agree that there are no
values. But a new cluster has only such peers, so matching all of them, or `NEW_CLUSTER_PEERS` of them, is enough.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from serfmp.detector.effects import RowChanged
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.timers import NO_TIMER
from serfmp.model.doubt import VALUES_DOUBT_TABLE, Doubt, ValuesDoubt, judge_values
from serfmp.services.detector.doubt_tracker import DoubtTracker
from serfmp.values.detector.exchange import ValueExchange
from serfmp.values.detector.peers import ValuePeers
from serfmp.values.messages import SyncState, ValuesDigest, ValuesHave, Write, hash_write
from serfmp.values.value_map import ValueMap

PROBE_INTERVAL: Final = 2.0
"""Seconds between attempts to sync the key-value store over TCP, until the first sync succeeds.

Gossip alone is not enough if UDP is blocked or the peers run version 0.2.0.
"""

UNKNOWN_HASH: Final = (1).to_bytes(8, "big")
"""A fake entry hash that makes a peer think it lacks a key-value entry.

Adding it to a `ValuesHave` forces the peer to reply with its list of hashes, even if both stores are identical.
"""

NEW_CLUSTER_PEERS: Final = 16
"""Number of never-synced peers needed to conclude, after `NEW_CLUSTER_WAIT`, that a large cluster is new."""

NEW_CLUSTER_WAIT: Final = 10.0
"""Seconds to search for a peer with a complete key-value store before assuming that a large cluster is new."""


class InitialSync:
    """Tracks whether the local key-value store has synced with a peer. Call `judge` after processing input."""

    def __init__(
        self,
        context: Context,
        values: ValueMap,
        peers: ValuePeers,
        exchange: ValueExchange,
        doubts: DoubtTracker,
        sync_state: SyncState,
    ) -> None:
        self._context = context
        self._values = values
        self._peers = peers
        self._exchange = exchange
        self._doubts = doubts
        self._has_synced = sync_state is SyncState.SYNCED
        self._is_partial = sync_state is SyncState.PARTIAL
        self._awaited: set[bytes] = set()
        """Hashes of the entries that must still arrive to complete the initial sync."""
        self._unsynced_peers: set[str] = set()
        """Peers that have never synced either, and have no new entries to offer.

        If the agent finds only such peers, it assumes that the cluster is new.
        """
        self._assume_new_at = math.inf
        self._probe_at = math.inf
        self._timer = NO_TIMER
        self.doubt = ValuesDoubt()
        self.judge()
        self._save()

    # --- evidence -----------------------------------------------------------------------------------------------------

    def note_digest(self, digest: ValuesDigest) -> None:
        """Count a peer's matching checksum as evidence that the local store is synced.

        Once synced, reply to unsynced peers with the local checksum.
        """
        if not self._has_synced and digest.total == self._values.total:
            self._note_equal(digest.sender, digest.sync_state)
            self.judge()
        if self._has_synced and digest.sync_state is not SyncState.SYNCED:
            self._exchange.send_digest([digest.sender])

    def note_have(self, have: ValuesHave) -> None:
        """Compare a peer's entry hashes with the local store, to find which entries the initial sync still needs."""
        if self._has_synced:
            return
        lacking = have.split() - {UNKNOWN_HASH, *(entry.digest for entry in self._values.entries.values())}
        if not lacking:
            self._note_equal(have.sender, have.sync_state)
        elif have.sync_state is not SyncState.PARTIAL:
            self._awaited = lacking

    def note_entries(self, writes: Iterable[Write]) -> None:
        """Count received entries toward completing the initial sync, even if they were outdated or rejected."""
        if self._awaited:
            self._awaited -= {hash_write(write) for write in writes if write[0].isascii()}
            self._has_synced |= not self._awaited

    def _note_equal(self, peer: str, sync_state: SyncState) -> None:
        if sync_state is not SyncState.PARTIAL:
            self._has_synced = True
        elif len(self._unsynced_peers) < NEW_CLUSTER_PEERS:
            self._unsynced_peers.add(peer)
            self._assume_new_at = min(self._assume_new_at, self._context.now + NEW_CLUSTER_WAIT)

    def _is_new_cluster(self) -> bool:
        peers = self._peers
        if not self._unsynced_peers or not self._doubts.completeness.knows_members:
            return False
        if len(self._unsynced_peers) >= NEW_CLUSTER_PEERS and self._context.now >= self._assume_new_at:
            return True
        return bool(peers.names) and not peers.failed and self._unsynced_peers.issuperset(peers.names)

    # --- the verdict --------------------------------------------------------------------------------------------------

    def judge(self) -> None:
        """Update and publish the store's sync state, and keep contacting peers until it is synced."""
        if self._has_synced and self._exchange.sync_state is SyncState.SYNCED:
            return
        context = self._context
        self._has_synced = self._has_synced or self._is_new_cluster()
        reason = "" if self._has_synced else self._find_reason()
        if not reason:
            self._is_partial = not self._values.entries
        # The first host of a new cluster lists what was written to it.
        is_first = self._doubts.completeness.doubt is Doubt.NEW and not (self._peers.names or self._peers.failed)
        doubt = ValuesDoubt(reason, self._is_partial and bool(reason) and not is_first)
        if doubt != self.doubt:
            self.doubt = doubt
            context.effects.append(RowChanged(VALUES_DOUBT_TABLE, "", doubt))
            context.gauge("serfmp.values.doubt", int(bool(reason)))
        sync_state = SyncState.SYNCED if self._has_synced else SyncState.PARTIAL if self._is_partial else SyncState.OLD
        if sync_state is not self._exchange.sync_state:
            self._exchange.sync_state = sync_state
            self._save()
        if self._has_synced:
            self._awaited, self._unsynced_peers = set(), set()
        elif self._peers.names and self._timer.callback is None:
            self._probe_at = min(self._probe_at, context.now + PROBE_INTERVAL)
            self._timer = context.after(context.profile.gossip_interval, self._contact_peers)

    def _save(self) -> None:
        self._context.changes["values_sync_state"] = self._exchange.sync_state.value

    def _find_reason(self) -> str:
        return judge_values(
            self._doubts.completeness,
            is_partial=self._is_partial,
            living_peers=len(self._peers.names),
            failed_peers=len(self._peers.failed),
        )

    def _contact_peers(self) -> None:
        context, peers = self._context, self._peers
        if self._has_synced:
            return
        self._exchange.send_digest(peers.choose(context.profile.gossip_nodes))
        if context.now >= self._probe_at:
            self._probe_at = context.now + PROBE_INTERVAL
            if others := [name for name in peers.names if name not in self._unsynced_peers]:
                self._exchange.send_have(context.rng.choice(others), extra=UNKNOWN_HASH)
        self.judge()
