"""Tracks the other live members that replicate the key-value store, and sends messages to them.

Serf agents log a warning for each key-value message. So send only through this module, which checks the recipient's
current address and orchestration tag.
"""

from __future__ import annotations

from collections.abc import Callable

from serfmp.detector.effects import Endpoint
from serfmp.detector.journal import SerfMember, decode_cached
from serfmp.detector.serf.member_table import Members
from serfmp.detector.swim.context import Context
from serfmp.model.members import MemberStatus
from serfmp.model.owned_tags import has_orchestration
from serfmp.values.messages import ValuesMessage, encode_values
from serfmp.wire.address import to_text
from serfmp.wire.messages import User, encode


class ValuePeers:
    """The members that exchange values with this node. The cost of `choose` is independent of the cluster size."""

    def __init__(self, context: Context, members: Members) -> None:
        self._context = context
        self._members = members
        self.names: list[str] = []
        self._places: dict[str, int] = {}
        """Index of each name in `names`."""
        self.failed: set[str] = set()
        """The failed members that normally replicate the key-value store."""
        for row in members:
            self.update(row.name)

    def update(self, name: str) -> bool:
        """Update the list of replication peers after member `name` changed. Return whether it was added."""
        row = self._members.get(name)
        self.failed.discard(name)
        if row is not None and row.status is MemberStatus.FAILED and self._keeps_values(row):
            self.failed.add(name)
        is_peer = self.endpoint(name) is not None
        if is_peer == (name in self._places):
            return False
        if is_peer:
            self._places[name] = len(self.names)
            self.names.append(name)
        else:
            # The last name fills the gap, because a removal from the middle would move all later names.
            place = self._places.pop(name)
            last = self.names.pop()
            if last != name:
                self.names[place] = last
                self._places[last] = place
        return is_peer

    def endpoint(self, name: str) -> Endpoint | None:
        """Return the address of a peer, or None for any other name."""
        row = self._members.get(name)
        if row is None or not row.is_there or not self._keeps_values(row):
            return None
        return to_text(row.address), row.port

    def _keeps_values(self, row: SerfMember) -> bool:
        is_other = row.name != self._context.config.node
        return is_other and has_orchestration(decode_cached(row.meta))

    def choose(self, count: int) -> list[str]:
        """Return up to `count` peers at random."""
        return self._context.rng.sample(self.names, min(count, len(self.names)))

    def send_packet(self, names: list[str], message: ValuesMessage) -> None:
        """Send a message by UDP."""
        encoded = encode(User(encode_values(message)))
        for endpoint in filter(None, map(self.endpoint, names)):
            self._context.send(endpoint, encoded)

    def send_stream(self, name: str, message: ValuesMessage, ended: Callable[[bool], None] = lambda _ok: None) -> None:
        """Send a message over TCP, then call `ended` with True on success or False on failure."""
        endpoint = self.endpoint(name)
        if endpoint is None:
            ended(False)
            return

        def end(error: str) -> None:
            if error:
                self._context.count("serfmp.values.send_failed")
                self._context.log("DEBUG", "agent", f"Failed to send values to {name}: {error}")
            ended(not error)

        self._context.send_by_stream(endpoint, encode_values(message), end)
