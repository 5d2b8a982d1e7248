"""Finds out whether all peers have stored a write, for `serfmp value set -wait`.

In each gossip interval the node sends a *check* to the peers that have not confirmed it. A peer confirms only when its
file has the write or one that wins over it. Checks carry no value and cause no transfer: in a large cluster, all peers
would fetch the value from the writer at once.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from serfmp.bound import Bound
from serfmp.detector.effects import Answer
from serfmp.detector.swim.context import Context
from serfmp.detector.values.peers import ValuePeers
from serfmp.errors import UserError
from serfmp.model.requests import AwaitValueRequest, RequestId
from serfmp.model.values import ValueEntry, check_key
from serfmp.wire.value_messages import ValuesCheck, ValuesConfirm

WAITS_LIMIT: Final[Annotated[int, Bound("the request is refused")]] = 16
"""Maximum number of writes for whose confirmations clients wait."""

CHECKS_PER_ROUND: Final = 128
"""Maximum number of peers that are asked about one write in a gossip interval."""


class _Wait(msgspec.Struct):
    check: ValuesCheck
    deadline: float
    confirmed: set[str] = msgspec.field(default_factory=set)


class Confirmations:
    """The waiting requests, and the answers to the checks of peers."""

    def __init__(self, context: Context, peers: ValuePeers) -> None:
        self._context = context
        self._peers = peers
        self._waits: dict[RequestId, _Wait] = {}

    def request(self, id: RequestId, request: AwaitValueRequest, known: ValueEntry | None) -> None:
        """Begin to wait. `known` is the local entry of the key. Raise `UserError`."""
        check_key(request.key)
        if len(self._waits) >= WAITS_LIMIT:
            raise UserError(f"{WAITS_LIMIT} clients wait for values already; the write spreads without waiting, too")
        digest = known.digest if known is not None and known.version == request.version else b""
        check = ValuesCheck(self._context.config.node, request.key, request.version, digest)
        self._waits[id] = _Wait(check, self._context.now + request.timeout)
        self._ask(id)

    def _ask(self, id: RequestId) -> None:
        context, wait = self._context, self._waits.get(id)
        if wait is None:
            return
        missing = [name for name in self._peers.names if name not in wait.confirmed]
        if missing and context.now < wait.deadline:
            self._peers.send_packet(context.rng.sample(missing, min(len(missing), CHECKS_PER_ROUND)), wait.check)
            context.timers.at(min(wait.deadline, context.now + context.profile.gossip_interval), lambda: self._ask(id))
        else:
            del self._waits[id]
            context.effects.append(Answer(id, [*sorted(missing)]))

    def receive_check(self, check: ValuesCheck, stored: Mapping[str, ValueEntry]) -> None:
        """Confirm a write if the entries of the file have it."""
        entry = stored.get(check.key)
        if entry is not None and entry.rank >= (check.version, check.digest):
            confirm = ValuesConfirm(self._context.config.node, check.key, check.version, check.digest)
            self._peers.send_packet([check.sender], confirm)

    def receive_confirm(self, confirm: ValuesConfirm) -> None:
        """Count a confirmation, and answer the requests for which it is the last one."""
        for waiting, wait in list(self._waits.items()):
            if (confirm.key, confirm.version, confirm.digest) == (
                wait.check.key,
                wait.check.version,
                wait.check.digest,
            ):
                wait.confirmed.add(confirm.sender)
                if len(wait.confirmed) >= len(self._peers.names) and wait.confirmed.issuperset(self._peers.names):
                    self._ask(waiting)
