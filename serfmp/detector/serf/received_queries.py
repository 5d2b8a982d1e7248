"""Handles queries that arrive, and responds to them (docs/internals/protocol/serf.md, Receiving, Responding, Relay).

A query is identified by Lamport time and ID, and handled once. It is rebroadcast unchanged, unless it has the
`NO_BROADCAST` flag or would crash Serf agents (see `crashes_peers`). Its filters decide who responds, not who passes it
on. The detector answers internal (`_serf_`) queries itself, and passes the rest to user handlers and RPC clients.

A query is answered at most once, and not after its deadline on this node's clock. It counts as answered once the direct
response is sent. Only a limited number of queries can await a response; the oldest are dropped first.

A query can ask for extra copies of each response to be relayed through other live members. When this node acts as a
relay, it forwards a response only if the destination is a known member. Relaying is rate-limited, because one query can
request hundreds of copies.

A sender can ask for *outcomes*. Every selected node then sends exactly one final result: a response, or a status code
from `serfmp.model.query_outcomes`. The node repeats its outcome in case packets are lost. The sender never repeats the
query, because a node that has restarted would run its handler again.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import astuple, replace

from serfmp.detector.effects import AskProcess
from serfmp.detector.journal import KnownQuery, OpenQuery, Recovered, SerfMember
from serfmp.detector.serf.clock import LamportClock, MessageRing
from serfmp.detector.serf.member_table import Members
from serfmp.detector.serf.outbox import Outbox
from serfmp.detector.serf.query_filters import QueryFilters
from serfmp.detector.swim.broadcast_queue import TransmitQueue
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.gossip import Gossip
from serfmp.errors import UserError
from serfmp.model.members import MemberStatus
from serfmp.model.query_outcomes import Code, decode_report, encode_report
from serfmp.model.questions import FindResponders, Responders
from serfmp.model.requests import LONG_RESPONSE_LIMIT
from serfmp.pace import Budget
from serfmp.wire.address import is_same_address, to_text
from serfmp.wire.messages import User, encode
from serfmp.wire.serf_messages import INTERNAL, PING, QueryMessage, QueryResponse, Relay, encode_serf

ACK: Final = 1
"""Flag bit. On a query it requests acks; on a response it marks an ack."""
NO_BROADCAST: Final = 2
"""Query flag that tells receivers not to rebroadcast the query."""
FAILURES: Final = 64
"""Flag with which a query requests reports of handler failures. The reports carry it too. Serf ignores it."""
OUTCOMES: Final = 128
"""Flag bit.

On a query it requests a final result (outcome) from every selected node. On an ack or failure report it means that the
payload starts with a status code.
"""
REPEATS: Final = (0.4, 1.5, 4.0)
"""When to resend this node's final result for a query, in seconds after the first transmission.

Each delay is randomly shortened to avoid bursts.
"""
RPC_TIMEOUT: Final = 5.0
"""Timeout in seconds for asking the rpc process which handlers or clients can answer a query."""
KEY_QUERIES: Final = frozenset(INTERNAL + name for name in ("install-key", "use-key", "remove-key", "list-keys"))
"""Names of the keyring queries. Sending one without a payload crashes Serf agents."""
EXPIRY_POLL: Final = 1.0
"""Seconds between removals of expired queries from the gossip queue. Without peers, the queue would keep them."""
RELAY_PROTOCOL: Final = 5
"""Minimum gossip protocol version needed to relay query responses."""

Respond = Callable[[bytes], None]
"""Sends the response to an internal query. Raises `UserError` if this fails."""


def crashes_peers(query: QueryMessage) -> bool:
    """Return whether a query would crash HashiCorp Serf."""
    return not all(query.filters) or (query.name in KEY_QUERIES and not query.payload)


def is_passed_on(query: QueryMessage) -> bool:
    """Return whether a new query is gossiped to other nodes."""
    return not query.flags & NO_BROADCAST and not crashes_peers(query)


class ReceivedQueries:
    """Deduplicates incoming queries, and tracks those that can still be answered."""

    def __init__(
        self,
        context: Context,
        gossip: Gossip,
        queue: TransmitQueue,
        outbox: Outbox,
        members: Members,
        clock: LamportClock,
        saved: Recovered,
        *,
        collect: Callable[[QueryResponse], None],
    ) -> None:
        self._context = context
        self._gossip = gossip
        self._queue = queue
        self._outbox = outbox
        self._members = members
        self._filters = QueryFilters(context)
        self.clock = clock
        self.ring: MessageRing[KnownQuery] = MessageRing(
            context, "query", clock, context.config.query_buffer, saved.query_minimum
        )
        self.ring.restore(saved.known_query)
        self._deadlines: dict[str, float] = {}
        """Deadline of each query that is being gossiped, by its name in the queue (`LTIME.ID`)."""
        self._checks_expiry = False
        """Whether a timer for `_drop_expired` is set."""
        self._open = saved.open_query
        self.ping_handlers: dict[bytes, Callable[[OpenQuery, bytes], None]] = {}
        """Handlers for `_serf_ping` queries, by payload prefix. Each gets the rest of the payload. No ack is sent."""
        self._relay_budget = Budget(context.config.relay_rate)
        self.handlers: dict[str, Callable[[QueryMessage, Respond], None]] = {"ping": lambda _query, _respond: None}
        """Handlers of internal queries, by name without `_serf_`. They may respond until the query's deadline."""
        self._collect = collect
        """Called with each response to a query that this node sent."""

    # --- receiving ----------------------------------------------------------------------------------------------------

    def receive(self, query: QueryMessage, encoded: bytes) -> bool:
        """Handle a local or remote query, whose raw bytes are `encoded`. Return whether the query is new."""
        context = self._context
        if not self.ring.add(KnownQuery(query.ltime, query.id), query.name):
            return False
        context.count("serf.queries")
        context.count(f"serf.queries.{query.name}")
        deadline = context.now + max(0.0, query.timeout_ns / 1e9)
        if crashes_peers(query):
            context.count("serfmp.query.harmful")
        elif not query.flags & NO_BROADCAST:
            # Without peers, a query stays queued. A host that joins much later must not run a command that has ended.
            until = min(deadline, context.now + self.default_timeout()) if query.flags & OUTCOMES else deadline
            self.broadcast((query.ltime, query.id), encoded, until)
        wanted, fault = self._filters.match(query.filters, self._members.own_tags())
        if fault and not context.is_rate_limited("bad filter"):
            context.log("WARN", "serf", f"query '{query.name}' from {query.source_node}: {fault}")
        if wanted:
            self._deliver(query, deadline)
        return True

    def default_timeout(self) -> float:
        """Return the default timeout in seconds. It grows with the number of digits of the cluster size."""
        context = self._context
        digits = len(str(max(1, context.table.count_live())))
        return context.profile.gossip_interval * context.config.query_timeout_mult * digits

    def can_gossip(self, encoded: bytes) -> bool:
        """Return whether a query fits in a UDP packet, as gossip requires."""
        return self._gossip.fits(encode(User(encoded)))

    def broadcast(self, key: tuple[int, int], encoded: bytes, deadline: float) -> None:
        """Gossip the query with this Lamport time and ID, until the retransmit limit or shortly after `deadline`."""
        name = f"{key[0]}.{key[1]}"
        self._deadlines[name] = deadline
        message, sender = encode(User(encoded)), self._context.sender
        self._gossip.enqueue(self._queue, message, name, lambda: self._end_gossip(name), sender=sender)
        if not self._checks_expiry:
            self._checks_expiry = True
            self._context.after(EXPIRY_POLL, self._drop_expired)

    def _end_gossip(self, name: str) -> None:
        del self._deadlines[name]

    def _drop_expired(self) -> None:
        now = self._context.now
        for name in [name for name, deadline in self._deadlines.items() if deadline <= now]:
            self._queue.discard(name)
        self._checks_expiry = bool(self._deadlines)
        if self._checks_expiry:
            self._context.after(EXPIRY_POLL, self._drop_expired)

    def _deliver(self, query: QueryMessage, deadline: float) -> None:
        opened = OpenQuery(
            query.ltime,
            query.id,
            query.source_node,
            query.address,
            query.port,
            query.relay_factor,
            deadline,
            bool(query.flags & FAILURES),
            outcome_of=query.name if query.flags & OUTCOMES and not query.name.startswith(INTERNAL) else None,
        )
        for prefix, take in self.ping_handlers.items():
            if query.name == PING and query.payload.startswith(prefix):
                take(opened, query.payload.removeprefix(prefix))
                return
        if opened.outcome_of is not None:
            self._find_responders(opened, partial(self._acknowledge, opened))
        elif query.flags & ACK:
            try:
                self._send(opened, self._response(opened, ACK, b""))
            except UserError as error:
                self._context.log("ERR", "serf", f"failed to relay ack: {error}")
        self.open(opened)
        if not query.name.startswith(INTERNAL):
            self._outbox.query_event(query, deadline, opened.outcome_of is not None)
            return
        handler = self.handlers.get(query.name.removeprefix(INTERNAL))
        if handler is not None:
            handler(query, lambda payload: self.respond(query.ltime, query.id, payload))
            return
        self._context.count("serfmp.query.unhandled")
        if not self._context.is_rate_limited("unhandled query"):
            self._context.log("WARN", "serf", f"Unhandled internal query '{query.name}'")

    def open(self, query: OpenQuery) -> None:
        """Allow a response to a received query, until its deadline."""
        self._make_room()
        self._save(query)

    def _make_room(self) -> None:
        """Drop the oldest open queries while they have expired or `open_query_limit` is reached."""
        config, now = self._context.config, self._context.now
        while self._open:
            key, oldest = next(iter(self._open.items()))
            if oldest.deadline >= now:
                if len(self._open) < config.open_query_limit:
                    return
                self._context.count("serfmp.query.forgotten")
            del self._open[key]
            self._context.changes["open_query", *key] = None

    def _save(self, query: OpenQuery) -> None:
        self._open[query.ltime, query.id] = query
        self._context.changes["open_query", query.ltime, query.id] = astuple(query)

    # --- responding ---------------------------------------------------------------------------------------------------

    def respond(self, ltime: int, query_id: int, payload: bytes, long_limit: int = 0) -> None:
        """Respond to a query. Raise `UserError` with Serf's text if this is impossible.

        A response that is too long for a packet is sent by TCP, if its payload has at most `long_limit` bytes.
        """
        query = self._open.get((ltime, query_id))
        if query is None:
            raise UserError("response is past the deadline")
        if query.answered and query.outcome_of is not None:
            return  # no error: the outcome may be another handler's failure
        response = self._response(query, 0, payload)
        limit = self._context.config.query_response_size_limit
        long_limit = min(long_limit, LONG_RESPONSE_LIMIT)
        is_long = len(encode_serf(response)) > limit
        if is_long and len(payload) > long_limit:
            self._conclude(query, encode_report(Code.TOO_LARGE))
            raise UserError(f"response exceeds limit of {max(limit, long_limit)} bytes")
        asker = self._members.get(query.source_node)
        # Otherwise a small forged query would direct a large response at any address.
        if is_long and (asker is None or (to_text(asker.address), asker.port) != (to_text(query.address), query.port)):
            self._conclude(query, encode_report(Code.UNDELIVERED))
            raise UserError(
                f"response exceeds limit of {limit} bytes, and larger responses can only be sent to known members"
            )
        if query.answered:
            raise UserError("response already sent")
        if self._context.now > query.deadline:
            raise UserError("response is past the deadline")
        self._save(replace(query, answered=True))
        if is_long and query.source_node != self._context.config.node:
            self._send_long(query, response)
        else:
            self._send(query, response)

    def _send_long(self, query: OpenQuery, response: QueryResponse) -> None:
        def ended(error: str) -> None:
            self._context.count("serfmp.query.long_failed" if error else "serfmp.query.long_responses")
            if error and not self._context.is_rate_limited("long response"):
                self._context.log("WARN", "serf", f"Failed to send a long response to {query.source_node}: {error}")
            if error and query.outcome_of is not None:
                self._send_report(query, FAILURES, encode_report(Code.UNDELIVERED))

        self._context.send_by_stream((to_text(query.address), query.port), encode_serf(response), ended)

    def report_failure(self, ltime: int, query_id: int, reason: bytes) -> None:
        """Tell a query's sender why no handler could respond, provided that the query requests failure reports.

        This node may still respond later, unless the query has the `OUTCOMES` flag, which allows only one result per
        node.
        """
        query = self._open.get((ltime, query_id))
        if query is None or query.answered or not query.failures or self._context.now > query.deadline:
            return
        if query.outcome_of is None:
            self._send_truncated(query, FAILURES, reason)
        elif decode_report(reason)[0] in {Code.CATCH_ALL, Code.CATCH_ALL_FAILED}:
            self._find_responders(query, partial(self._conclude_without_client, query, reason))
        else:
            self._conclude(query, reason)

    def _send_truncated(self, query: OpenQuery, flags: int, reason: bytes) -> None:
        response = self._response(query, flags, reason)
        excess = len(encode_serf(response)) - self._context.config.query_response_size_limit
        self._send(query, replace(response, payload=reason[:-excess]) if excess > 0 else response)

    def _response(self, query: OpenQuery, flags: int, payload: bytes) -> QueryResponse:
        return QueryResponse(query.ltime, query.id, self._context.config.node, flags, payload)

    def _send(self, query: OpenQuery, response: QueryResponse) -> None:
        config = self._context.config
        if (query.address, query.port) == (config.address, config.port):
            self._collect(response)
            return
        encoded = encode_serf(response)
        send = partial(self._context.send, (to_text(query.address), query.port), encode(User(encoded)))
        send()
        if query.outcome_of is not None and not response.flags & ACK and self._may_relay(len(REPEATS)):
            for delay in REPEATS:
                if self._context.now + delay < query.deadline:
                    self._context.after(self._context.rng.uniform(delay / 2, delay), send)
        helpers = self._choose_helpers(query)
        if not helpers:
            return
        relay = encode_serf(Relay(query.address, query.port, query.source_node, encoded))
        if len(relay) > config.query_response_size_limit:
            raise UserError(f"relayed response exceeds limit of {config.query_response_size_limit} bytes")
        for row in helpers:
            self._context.send((to_text(row.address), row.port), encode(User(relay)))

    # --- outcomes -----------------------------------------------------------------------------------------------------

    def _find_responders(self, query: OpenQuery, callback: Callable[[Responders | None], None]) -> None:
        self._context.effects.append(AskProcess("rpc", FindResponders(query.outcome_of or ""), RPC_TIMEOUT, callback))

    def _acknowledge(self, query: OpenQuery, found: Responders | None) -> None:
        """Report to a query's sender whether a local handler or RPC client can respond.

        `found` is None if the rpc process did not answer; nothing is sent then.
        """
        if found is None:
            return
        if found.has_client or found.has_handler:
            self._send_report(query, ACK, encode_report(Code.CLIENT if found.has_client else Code.HANDLER))
        else:
            self._conclude(query, encode_report(Code.NO_HANDLER))

    def _conclude_without_client(self, query: OpenQuery, report: bytes, found: Responders | None) -> None:
        """Send a catch-all handler's `report` as this node's final result, unless an RPC client may still respond."""
        if found is None or not found.has_client:
            self._conclude(query, report)

    def _conclude(self, query: OpenQuery, report: bytes) -> None:
        """Send `report` as this node's final result, if the query asks for one and is still unanswered."""
        current = self._open.get((query.ltime, query.id))
        if query.outcome_of is not None and current is not None and not current.answered:
            self._save(replace(current, answered=True))
            self._send_report(query, FAILURES, report)

    def _send_report(self, query: OpenQuery, flags: int, report: bytes) -> None:
        if self._context.now <= query.deadline:
            with suppress(UserError):  # only the relayed copies were too large
                self._send_truncated(query, flags | OUTCOMES, report)

    # --- relaying -----------------------------------------------------------------------------------------------------

    def _choose_helpers(self, query: OpenQuery) -> list[SerfMember]:
        """Choose random live members to relay a response."""
        factor = query.relay_factor
        if not factor or self._members.size() < factor + 1 or not self._may_relay(factor):
            return []
        excluded = {self._context.config.node, query.source_node}
        useful = [
            row
            for row in self._members
            if row.status is MemberStatus.ALIVE and row.versions[1] >= RELAY_PROTOCOL and row.name not in excluded
        ]
        return self._context.rng.sample(useful, min(factor, len(useful)))

    def relay(self, message: Relay) -> None:
        """Pass on the response of another node."""
        context = self._context
        row = self._members.get(message.node)
        if row is None or not is_same_address(row.address, message.address) or row.port != message.port:
            context.count("serfmp.query.relay_refused")
        elif self._may_relay(1):
            destination = to_text(message.address), message.port
            context.log("DEBUG", "serf", f"Relaying response to addr: {destination[0]}:{destination[1]}")
            self._context.send(destination, encode(User(message.inner)))

    def _may_relay(self, messages: int) -> bool:
        """Return whether `messages` more relay messages fit into this second's rate limit. If so, count them."""
        if not self._relay_budget.take(self._context.now, messages):
            self._context.count("serfmp.query.relay_refused")
            return False
        return True
