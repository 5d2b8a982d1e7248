"""Carries out the requests of RPC clients.

Reads are answered at once from the replica of the detector's state. Other requests are sent to the detector, and
answered when it responds or after a timeout. If it restarts meanwhile, the next detector responds.
"""

from __future__ import annotations

import functools
import os
import platform
import threading
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Annotated, Any, Final

from serfmp.bound import Bound
from serfmp.config.keyring import decode_key
from serfmp.config.settings import LOG_LEVELS
from serfmp.errors import UserError
from serfmp.escaping import visible
from serfmp.io.rpc.client_queries import ClientQueries
from serfmp.io.rpc.encoding import evidence_map
from serfmp.io.rpc.forwarded_commands import ForwardedCommands, fail_without_body
from serfmp.io.rpc.member_answers import MemberAnswers
from serfmp.io.rpc.penalties import Penalties
from serfmp.io.rpc.subscriptions import EventStream, LogMonitor, parse_filters
from serfmp.model.requests import (
    CoordinateRequest,
    EventRequest,
    ForceLeaveRequest,
    JoinRequest,
    KeysRequest,
    LeaveRequest,
    QueryRequest,
    RespondRequest,
    TagsRequest,
    WhyRequest,
)
from serfmp.model.requests import Request as CoreRequest
from serfmp.model.rpc_commands import COMMANDS, COORDINATE, RPC_VERSION
from serfmp.process.endpoints import PUBLIC_EVENTS, PUBLIC_SNAPSHOT
from serfmp.system.host import read_age
from serfmp.wire.serf_messages import INTERNAL, PING

if TYPE_CHECKING:
    from serfmp.io.rpc.client_connection import Connection
    from serfmp.io.rpc.request_reader import ClientRequest
    from serfmp.io.rpc.subscriptions import LogReceiver
    from serfmp.process.child import Child
    from serfmp.process.detector_channel import DetectorChannel
    from serfmp.process.log import LimitedLog
    from serfmp.process.replica import Replica

DETECTOR_TIMEOUT: Final = 30.0
"""Seconds for a response of the detector."""

JOIN_TIMEOUT: Final = 60.0
"""Seconds for a join, which waits for other nodes."""

KEYS_TIMEOUT: Final = 120.0
"""Seconds for a change of keys, which takes two queries and waits for earlier changes."""

STREAM_LIMIT: Final[Annotated[int, Bound("the next one fails with an error")]] = 64
"""Maximum number of event streams of a client."""

LINES: Final = 20
"""Maximum number of log lines of one kind in 10 s that clients can cause without authentication."""

_ALLOWED_WITHOUT_AUTH: Final = frozenset({"handshake", "auth"})

_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}


class Commands(ForwardedCommands):
    """Answers the commands of `serfmp.model.rpc_commands`.

    The method for `force-leave` is `_do_force_leave`. It gets the client, the request and the values of its body.
    """

    def __init__(
        self, child: Child, detector: DetectorChannel, replica: Replica, logs: LogReceiver, limited_log: LimitedLog
    ) -> None:
        super().__init__(child, replica, limited_log)
        self._detector = detector
        self._logs = logs
        self._members = MemberAnswers(replica)
        self._token = child.config.rpc_auth.encode("utf-8", "surrogateescape")
        self._penalties = Penalties(child.loop.clock)
        self.sent_queries = ClientQueries(child.loop)
        self.events_may_delay = True
        """Whether events may arrive late, because no client has a stream that gets them."""
        self._methods: Final[Mapping[str, Callable[..., None]]] = {
            name: getattr(self, f"_do_{name.replace('-', '_')}") for name in COMMANDS
        }

    def execute(self, client: Connection, request: ClientRequest) -> None:
        """Carry out a request, and call `client.answer` now or later."""
        self._child.metrics.counters["agent.ipc.command"] += 1
        if not client.handshaken and request.command != "handshake":
            self._disconnect(client, request, "Handshake required", "Handshake required")
        elif not client.authenticated and request.command not in _ALLOWED_WITHOUT_AUTH:
            self._limited_log.write("auth", "WARN", "Client sending commands before auth", LINES)
            self._refuse(client, request, "Authentication required")
        elif request.command not in COMMANDS:
            self._disconnect(client, request, "Unsupported command", f"command '{request.command}' not recognized")
        else:
            self._guard(client, request, self._methods[request.command], client, request, *request.values)

    # --- connection ---------------------------------------------------------------------------------------------------

    def _do_handshake(self, client: Connection, request: ClientRequest, version: int) -> None:
        if version != RPC_VERSION:
            self._refuse(client, request, "Unsupported IPC version")
        elif client.handshaken:
            self._refuse(client, request, "Handshake already performed")
        else:
            client.handshaken = True
            if not self._token:
                client.admit()
            client.answer(request)

    def _do_auth(self, client: Connection, request: ClientRequest, key: str) -> None:
        if _is_equal(key.encode("utf-8", "surrogateescape"), self._token):
            client.admit()
            client.answer(request)
        else:
            self._child.metrics.counters["serfmp.rpc.wrong_tokens"] += 1
            self._limited_log.write("token", "WARN", f"Wrong authentication token from client: {client.name}")
            self._refuse(client, request, "Invalid authentication token")

    def _refuse(self, client: Connection, request: ClientRequest, error: str) -> None:
        """Answer a request that did not authenticate the client, after a delay."""
        client.answer_later(self._penalties.next_delay(client.peer.source), request, error)

    def _disconnect(self, client: Connection, request: ClientRequest, error: str, log: str) -> None:
        self._limited_log.write("request", "ERR", f"Failed to evaluate request: {log}", LINES)
        client.answer(request, error)
        client.end()

    # --- reads --------------------------------------------------------------------------------------------------------

    def _do_members(self, client: Connection, request: ClientRequest) -> None:
        client.answer(request, body=self._members.encode({}, "", ""))

    def _do_members_filtered(
        self, client: Connection, request: ClientRequest, tags: Mapping[str, str], status: str, name: str
    ) -> None:
        try:
            body = self._members.encode(tags, status, name)
        except UserError as error:
            fail_without_body(client, request, str(error))
        else:
            client.answer(request, body=body)

    def _do_stats(self, client: Connection, request: ClientRequest) -> None:
        config = self._child.config
        handlers = {
            f"{pattern.kind.label if pattern.kind is not None else '*'}:{pattern.name}": spec.title
            for spec in config.handlers
            for pattern in spec.patterns
        }
        runtime = {
            **_describe_machine(),
            "goroutines": str(threading.active_count()),
            "max_procs": str(len(os.sched_getaffinity(0))),
        }
        own = self._replica.member(config.node)
        sections = {
            "agent": {"name": config.node},
            "event_handlers": handlers,
            "runtime": dict(sorted(runtime.items())),
            "serf": dict(sorted(self._replica.serf_stats().items())),
            "tags": dict(sorted((own or config).tags.items())),
        }
        client.answer_with(request, sections)

    def _do_bus(self, client: Connection, request: ClientRequest) -> None:
        directory = f"ipc://{self._child.start.public}"
        client.answer_with(request, f"{directory}/{PUBLIC_EVENTS}", f"{directory}/{PUBLIC_SNAPSHOT}")

    def _do_uptime(self, client: Connection, request: ClientRequest) -> None:
        client.answer_with(request, read_age(os.getppid()) or 0.0)

    # --- subscriptions ------------------------------------------------------------------------------------------------

    def _do_stream(self, client: Connection, request: ClientRequest, filters_text: str) -> None:
        filters = parse_filters(filters_text)
        if request.sequence in client.streams or request.sequence in client.queries:
            client.answer(request, "Stream with given sequence exists")
        elif filters is None:
            client.answer(request, "Invalid event filter")
        elif len(client.streams) >= STREAM_LIMIT:
            client.answer(request, f"Too many streams: one connection can have {STREAM_LIMIT}")
        else:
            stream = client.streams[request.sequence] = EventStream(request.sequence, filters)

            def start(_value: Any, _error: str) -> None:
                self.events_may_delay = False
                # The answer comes before the first record.
                client.answer(request)
                stream.is_waiting = False

            if self.events_may_delay:
                stream.is_waiting = True
                # Events that happened before this request arrive before `start` is called.
                self._detector.filter_events(["*"], start)
            else:
                start(None, "")

    def delay_events(self) -> None:
        """Let the detector delay events, because no client has a stream."""
        if not self.events_may_delay:
            self.events_may_delay = True
            self._detector.filter_events(["*"], lambda _value, _error: None, may_delay=True)

    def _do_monitor(self, client: Connection, request: ClientRequest, level_text: str) -> None:
        level = level_text.upper()
        if level not in LOG_LEVELS:
            client.answer(request, f"Unknown log level: {level}")
        elif client.monitor is not None:
            client.answer(request, "Monitor already exists")
        else:
            client.answer(request)
            client.monitor = LogMonitor(request.sequence, level, self._logs.ring)
            self._logs.set_readers(True)

    def _do_stop(self, client: Connection, request: ClientRequest, sequence: int) -> None:
        client.streams.pop(sequence, None)
        if client.monitor is not None and client.monitor.sequence == sequence:
            client.monitor = None
        client.answer(request)

    # --- requests to the detector -------------------------------------------------------------------------------------

    def _do_event(self, client: Connection, request: ClientRequest, name: str, payload: bytes, coalesce: bool) -> None:
        if self._child.log_sink.enabled("DEBUG"):
            text = f"Requesting user event send: {name}. Coalesced: {str(coalesce).lower()}. Payload: {_quote(payload)}"
            self._log("DEBUG", text)

        def respond(_value: Any, error: str) -> None:
            if error:
                self._log("WARN", f"failed to send user event: {error}")
            client.answer(request, error)

        self._ask(client, request, EventRequest(name, payload, coalesce), DETECTOR_TIMEOUT, respond)

    def _do_join(self, client: Connection, request: ClientRequest, addresses: tuple[str, ...], replay: bool) -> None:
        self._log("INFO", f"joining: [{' '.join(addresses)}] replay: {str(replay).lower()}")

        def respond(value: Any, error: str) -> None:
            reached = value if isinstance(value, int) else 0
            if reached:
                self._log("INFO", f"joined: {reached} nodes")
            if error:
                self._log("WARN", f"error joining: {error}")
            client.answer_with(request, reached, error=error)

        if addresses:
            self._ask(client, request, JoinRequest(addresses, replay), JOIN_TIMEOUT, respond)
        else:
            respond(0, "")

    def _do_leave(self, client: Connection, request: ClientRequest) -> None:
        self._child.log("INFO", "agent.ipc", "Graceful leave triggered")
        self._log("INFO", "requesting graceful leave from Serf")
        self._forward(client, request, LeaveRequest(), broadcasts=2)

    def _do_force_leave(self, client: Connection, request: ClientRequest, node: str, prune: bool) -> None:
        self._log("INFO", f"Force leaving node{' (prune)' if prune else ''}: {node}")
        self._forward(client, request, ForceLeaveRequest(node, prune))

    def _do_tags(
        self, client: Connection, request: ClientRequest, tags: Mapping[str, str], delete: tuple[str, ...]
    ) -> None:
        self._forward(client, request, TagsRequest(tags, delete))

    def _keys(
        self, operation: str, client: Connection, request: ClientRequest, key: str = "", force: bool = False
    ) -> None:
        def respond(value: Any, error: str) -> None:
            result = value if isinstance(value, dict) else {}
            client.answer_with(
                request,
                result.get("keys", {}) if operation == "list" else None,
                result.get("messages", {}),
                result.get("errors", 0),
                result.get("nodes", 0),
                result.get("responses", 0),
                error=error,
            )

        try:
            decode_key(key)
        except UserError as error:
            respond(None, str(error))
        else:
            self._ask(client, request, KeysRequest(operation, key, 0, force), KEYS_TIMEOUT, respond)

    _do_install_key = functools.partialmethod(_keys, "install")
    _do_use_key = functools.partialmethod(_keys, "use")
    _do_remove_key = functools.partialmethod(_keys, "remove")
    _do_list_keys = functools.partialmethod(_keys, "list")

    def _do_get_coordinate(self, client: Connection, request: ClientRequest, node: str) -> None:
        def respond(value: Any, error: str) -> None:
            if error:
                fail_without_body(client, request, error)
                return
            vector, deviation, adjustment, height = value or (None, 0.0, 0.0, 0.0)
            coordinate = COORDINATE.write(adjustment, deviation, height, vector)
            client.answer_with(request, coordinate, value is not None)

        self._ask(client, request, CoordinateRequest(node), DETECTOR_TIMEOUT, respond)

    def _do_query(
        self,
        client: Connection,
        request: ClientRequest,
        nodes: tuple[str, ...],
        tags: Mapping[str, str],
        ack: bool,
        relay_factor: int,
        timeout_ns: int,
        name: str,
        payload: bytes,
        failures: bool,
    ) -> None:
        if self._child.log_sink.enabled("DEBUG"):
            self._log("DEBUG", f"Requesting query send: {name}. Payload: {_quote(payload)}")
        if name.startswith(INTERNAL) and (name != PING or payload):
            client.answer(request, f"Queries cannot contain the '{INTERNAL}' prefix")
            return
        if request.sequence in client.streams or request.sequence in client.queries:
            client.answer(request, "Stream with given sequence exists")
            return

        def respond(value: Any, error: str) -> None:
            if error:
                self._log("WARN", f"failed to start user query: {error}")
            # The answer comes before the first record.
            client.answer(request, error)
            if not error and client.open:
                self.sent_queries.start(number, client, request.sequence, value["seconds"], wants_failures=failures)

        timeout = max(0.0, timeout_ns / 1e9)
        query = QueryRequest(name, payload, nodes, tags, ack, relay_factor, timeout, failures)
        number = self._ask(client, request, query, DETECTOR_TIMEOUT, respond)

    def _do_respond(self, client: Connection, request: ClientRequest, id: int, payload: bytes) -> None:
        query = client.answerable.find(id, self._child.loop.clock())
        if query is None:
            client.answer(request, "No pending queries matching ID")
            return

        def respond(_value: Any, error: str) -> None:
            client.answer(request, error and f"failed to respond to key query: {error}")

        self._ask(client, request, RespondRequest(query.ltime, query.id, payload), DETECTOR_TIMEOUT, respond)

    def _do_why(self, client: Connection, request: ClientRequest, node: str) -> None:
        name = node or self._child.config.node
        member = self._replica.member(name)

        def respond(value: Any, error: str) -> None:
            if error:
                client.answer(request, error)
            else:
                status = "none" if member is None else member.status.label
                client.answer_with(request, [evidence_map(entry) for entry in value], name, time.time(), status)

        self._ask(client, request, WhyRequest(name), DETECTOR_TIMEOUT, respond)

    def _forward(
        self, client: Connection, request: ClientRequest, core_request: CoreRequest, broadcasts: int = 1
    ) -> None:
        """Send a request to the detector that has no result and waits for this number of broadcasts."""
        timeout = DETECTOR_TIMEOUT + broadcasts * self._child.config.broadcast_timeout
        self._ask(client, request, core_request, timeout, lambda _value, error: client.answer(request, error))

    def _ask(
        self,
        client: Connection,
        request: ClientRequest,
        asked: CoreRequest,
        timeout: float,
        callback: Callable[[Any, str], None],
    ) -> int:
        """Send `asked` to the detector for the request of a client, and return its number.

        `callback(value, error)` is called once, after `timeout` seconds with an error.
        """
        waiting = [callback]

        def respond(value: Any, error: str) -> None:
            if waiting:
                timer.cancel()
                self._guard(client, request, waiting.pop(), value, error)

        error = f"the detector did not answer within {timeout:g} s"
        timer = self._child.loop.call_later(timeout, lambda: respond(None, error))
        return self._detector.ask(asked, respond)

    # --- log ----------------------------------------------------------------------------------------------------------

    def _log(self, level: str, text: str) -> None:
        self._child.log(level, "agent", text)


def _is_equal(key: bytes, token: bytes) -> bool:
    """Compare in a time that does not depend on how much of the key is right."""
    if not token:
        return not key
    # Loads OpenSSL, which takes 4 MB.
    from hmac import compare_digest

    return compare_digest(key, token)


def _quote(payload: bytes) -> str:
    return f'"{visible(payload.decode("utf-8", "surrogateescape"))}"'


@functools.cache
def _describe_machine() -> dict[str, str]:
    machine = platform.machine()
    return {
        "arch": _ARCHITECTURES.get(machine, machine),
        "cpu_count": str(os.cpu_count() or 1),
        "os": platform.system().lower(),
        "version": f"python{platform.python_version()}",
    }
