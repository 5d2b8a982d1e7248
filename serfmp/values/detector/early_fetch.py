"""Fetches the key-value store while a starting agent waits for its first health checks, and cannot join yet.

Reads wait for the store, and a health check may read a value. If the store waited for the join, the check would wait
for itself. Joining first would not help, because the agent would have to announce healthy services as down.

So the agent asks each address that it is about to join for its member list, without announcing itself. It then syncs
with a listed member that replicates the store. The list comes first because Serf logs a warning for each key-value
message. Members send no gossip to an agent that has not joined, so the agent repeats the sync until it joins.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from serfmp.detector.effects import Endpoint
from serfmp.detector.journal import decode_cached
from serfmp.detector.part import CoreAccess
from serfmp.detector.swim.context import StreamError
from serfmp.detector.swim.node_table import NodeState
from serfmp.detector.swim.push_pull import SLICE
from serfmp.errors import RemoteError
from serfmp.model.owned_tags import has_orchestration
from serfmp.values.detector.exchange import SYNC_INTERVAL, ValueExchange
from serfmp.values.detector.peers import ValuePeers
from serfmp.wire.address import to_text
from serfmp.wire.push_pull import PushPullReader

SOURCES: Final = 3
"""Number of listed members that are asked in turn, because a member may be unreachable or starting itself."""


class EarlyFetch:
    """Syncs with members of the cluster until the local node announces itself."""

    def __init__(self, core: CoreAccess, peers: ValuePeers, exchange: ValueExchange) -> None:
        self._context = core.context
        self._push_pull = core.push_pull
        self._meta = core.local_tags.meta
        self._peers = peers
        self._exchange = exchange
        self._asked: set[Endpoint] = set()
        core.hooks.on_held_exchange(self._start)

    def _start(self, endpoint: Endpoint) -> None:
        if endpoint not in self._asked and not self._peers.listed:
            self._asked.add(endpoint)
            self._context.tasks.start(self._fetch(endpoint))

    async def _fetch(self, endpoint: Endpoint) -> None:
        try:
            reader = await self._push_pull.inspect(endpoint)
        except StreamError:
            return  # the join reports it
        found = await self._push_pull.in_steps(self._find_members(reader))
        if self._peers.listed:  # another address has answered first
            return
        # The member at `endpoint` comes first, because it is known to accept connections.
        names = sorted(found, key=lambda name: (found[name] != endpoint, self._context.rng.random()))[:SOURCES]
        self._peers.listed = {name: found[name] for name in names}
        while names and self._meta.is_deferred:
            self._exchange.sync(names[0])
            names.append(names.pop(0))
            await self._context.sleep(SYNC_INTERVAL)

    def _find_members(self, reader: PushPullReader) -> Generator[int, None, dict[str, Endpoint]]:
        """Return the addresses of the other live members with orchestration in a member list."""
        found: dict[str, Endpoint] = {}
        try:
            while reader.remaining:
                for entry in reader.take(SLICE):
                    alive = entry.alive
                    is_other = alive.node != self._context.config.node
                    if is_other and entry.state == NodeState.ALIVE and has_orchestration(decode_cached(alive.meta)):
                        found[alive.node] = to_text(alive.address), alive.port
                yield SLICE
        except RemoteError:
            return {}
        return found
