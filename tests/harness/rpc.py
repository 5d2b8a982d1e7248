"""A small RPC client that is independent of `serfmp.client`, for agents of serfmp and serf.

A thread reads the connection and passes each answer to the caller with its sequence number, and each record to its
stream. The protocol has no lengths: whether a body follows a header depends on the command and on the error, so the
reader must know the request.

Every wait has a deadline. A lost connection ends all waits with `ConnectionLost`. A stream keeps all its records in
order.
"""

import contextlib
import itertools
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Self

import msgpack

from tests.harness.addresses import Endpoint
from tests.harness.records import Member, Record, UserRecord, to_members, to_record

DEADLINE_S = 60.0
"""Maximum seconds for an answer. `join` and `leave` take seconds, key commands as long as a query."""

KEY_COMMANDS = frozenset({"install-key", "use-key", "remove-key", "list-keys"})
WITH_BODY = KEY_COMMANDS | {"join", "members", "members-filtered", "stats", "get-coordinate"}
BODY_WITH_ERROR = KEY_COMMANDS | {"join"}
"""Commands whose answer has a body even after an error."""

LONE_ERRORS = frozenset({"Authentication required", "Handshake required", "Unsupported command"})
"""Errors of a request that was not processed. No body follows, whatever the command."""


class RpcError(AssertionError):
    """The agent answered with the error `text`, and perhaps with a body."""

    def __init__(self, command: str, text: str, body: Mapping[str, Any] | None) -> None:
        super().__init__(f"{command}: {text}")
        self.text = text
        self.body = body


class ConnectionLost(AssertionError):  # noqa: N818  reads as what happened
    """The connection ended before an answer, or the answer did not arrive in time."""


class Stream:
    """The records of a subscription."""

    def __init__(self, sequence: int, changed: threading.Condition) -> None:
        self.sequence = sequence
        self._changed = changed
        self._records: list[Record] = []
        self._times: list[float] = []
        self._ended = False

    @property
    def records(self) -> list[Record]:
        """A copy of all records so far, in order of arrival."""
        with self._changed:
            return list(self._records)

    @property
    def user_events(self) -> list[tuple[bytes, float]]:
        """The payload of each user event so far, with the monotonic time of its arrival."""
        with self._changed:
            arrivals = zip(self._records, self._times, strict=True)
            return [(record.payload, at) for record, at in arrivals if isinstance(record, UserRecord)]

    def wait_for(self, holds: Callable[[Record], bool], deadline_s: float, what: str) -> Record:
        """Wait for a record for which `holds`, and return it. Earlier records count, too."""

        def found() -> list[Record]:
            return [record for record in self._records if holds(record)]

        with self._changed:
            self._changed.wait_for(lambda: bool(found()) or self._ended, deadline_s)
            hits = found()
            if hits:
                return hits[0]
            why = "the connection ended" if self._ended else f"not within {deadline_s:g} s"
            message = f"{why}: {what}; {len(self._records)} records arrived: {self._records[-20:]!r}"
            raise ConnectionLost(message) if self._ended else AssertionError(message)

    def add(self, record: Record) -> None:
        """Add a record. The caller must have the lock of the condition."""
        self._records.append(record)
        self._times.append(time.monotonic())

    def end(self) -> None:
        """End all waits. The caller must have the lock of the condition."""
        self._ended = True


@dataclass(slots=True)
class _Asked:
    """A request in flight, or its answer."""

    command: str
    answered: bool = False
    error: str = ""
    body: Mapping[str, Any] | None = None


@dataclass(slots=True)
class _Shared:
    """State of the reader and the callers, protected by the lock of `changed`."""

    changed: threading.Condition = field(default_factory=threading.Condition)
    asked: dict[int, _Asked] = field(default_factory=dict)
    streams: dict[int, Stream] = field(default_factory=dict)
    lost: str = ""


class RpcClient:
    """A connection to an agent. The constructor does the handshake and, with `auth_key`, authenticates."""

    def __init__(self, endpoint: Endpoint, *, auth_key: str = "", deadline_s: float = DEADLINE_S) -> None:
        self._deadline_s = deadline_s
        self._sequences = itertools.count(1)
        self._sending = threading.Lock()
        self._shared = _Shared()
        self._socket = socket.create_connection((endpoint.host, endpoint.port), timeout=deadline_s)
        self._socket.settimeout(None)
        self._reader = threading.Thread(target=self._read, name=f"rpc {endpoint}", daemon=True)
        self._reader.start()
        try:
            self.call("handshake", {"Version": 1})
            if auth_key:
                self.call("auth", {"AuthKey": auth_key})
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def is_connected(self) -> bool:
        """Whether the agent has not closed the connection."""
        with self._shared.changed:
            return not self._shared.lost

    def close(self) -> None:
        """Close the connection, and wait until the reader has ended."""
        with contextlib.suppress(OSError):  # the agent may have closed it
            self._socket.shutdown(socket.SHUT_RDWR)
        self._reader.join(self._deadline_s)
        self._socket.close()

    # --- commands ----------------------------------------------------------------------------------------

    def call(
        self, command: str, body: Mapping[str, Any] | None = None, *, deadline_s: float | None = None
    ) -> Mapping[str, Any]:
        """Send a command and wait for its answer. Return the body, which is empty if there is none."""
        return self.wait(self.send(command, body), deadline_s)

    def members(self) -> tuple[Member, ...]:
        """Return all members that the agent knows."""
        return to_members(self.call("members")["Members"])

    def members_filtered(
        self, *, name: str = "", status: str = "", tags: Mapping[str, str] | None = None
    ) -> tuple[Member, ...]:
        """Return the members that match all expressions."""
        return to_members(
            self.call("members-filtered", {"Name": name, "Status": status, "Tags": dict(tags or {})})["Members"]
        )

    def join(self, addresses: Sequence[str], *, replay: bool = False) -> int:
        """Join a cluster. Return the number of addresses that were reached."""
        return int(self.call("join", {"Existing": list(addresses), "Replay": replay})["Num"])

    def event(self, name: str, payload: bytes = b"", *, coalesce: bool = False) -> None:
        """Send a user event."""
        self.call("event", {"Name": name, "Payload": payload, "Coalesce": coalesce})

    def tags(self, change: Mapping[str, str] | None = None, delete: Sequence[str] = ()) -> None:
        """Delete, then set tags of the agent's node."""
        self.call("tags", {"Tags": dict(change or {}), "DeleteTags": list(delete)})

    def force_leave(self, node: str, *, prune: bool = False) -> None:
        """Change the state of a failed node to left."""
        self.call("force-leave", {"Node": node, "Prune": prune})

    def leave(self) -> None:
        """Make the agent leave the cluster and exit."""
        self.call("leave")

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return the sections of `info`."""
        return self.call("stats")

    def respond(self, query: int, payload: bytes) -> None:
        """Respond to a query that arrived on a stream of this connection."""
        self.call("respond", {"ID": query, "Payload": payload})

    # --- streams -----------------------------------------------------------------------------------------

    def stream(self, kinds: str = "*") -> Stream:
        """Subscribe to events, with the filters of handlers: `member-join`, `user:deploy`, `query`, `*`."""
        return self._subscribe("stream", {"Type": kinds})

    def monitor(self, level: str = "DEBUG") -> Stream:
        """Subscribe to the log, beginning with its last lines."""
        return self._subscribe("monitor", {"LogLevel": level})

    def query(
        self,
        name: str,
        payload: bytes = b"",
        *,
        timeout_s: float = 0,
        request_ack: bool = False,
        nodes: Sequence[str] = (),
        tags: Mapping[str, str] | None = None,
        relay_factor: int = 0,
    ) -> Stream:
        """Send a query. The last `AnswerRecord` has the kind done. `timeout_s` 0 is the agent's default."""
        body = {
            "Name": name,
            "Payload": payload,
            "Timeout": int(timeout_s * 1e9),
            "RequestAck": request_ack,
            "FilterNodes": list(nodes),
            "FilterTags": dict(tags or {}),
            "RelayFactor": relay_factor,
        }
        return self._subscribe("query", body)

    def stop(self, stream: Stream) -> None:
        """End a stream or monitor. Its records can still be read."""
        self.call("stop", {"Stop": stream.sequence})

    # --- the wire ----------------------------------------------------------------------------------------

    def _subscribe(self, command: str, body: Mapping[str, Any]) -> Stream:
        sequence = next(self._sequences)
        stream = Stream(sequence, self._shared.changed)
        with self._shared.changed:
            self._shared.streams[sequence] = stream
        self.wait(self.send(command, body, sequence))
        return stream

    def send(self, command: str, body: Mapping[str, Any] | None, sequence: int | None = None) -> int:
        """Send a command without waiting for its answer. Return its sequence number for `wait`."""
        sequence = next(self._sequences) if sequence is None else sequence
        with self._shared.changed:
            self._shared.asked[sequence] = _Asked(command)
        data: bytes = msgpack.packb({"Command": command, "Seq": sequence}, unicode_errors="surrogateescape")
        if body is not None:
            data += msgpack.packb(body, unicode_errors="surrogateescape")
        try:
            with self._sending:
                self._socket.sendall(data)
        except OSError as error:
            message = f"could not send {command}: {error}"
            raise ConnectionLost(message) from error
        return sequence

    def wait(self, sequence: int, deadline_s: float | None = None) -> Mapping[str, Any]:
        """Wait for the answer to a command, and return its body."""
        limit = self._deadline_s if deadline_s is None else deadline_s
        shared = self._shared
        with shared.changed:
            asked = shared.asked[sequence]
            shared.changed.wait_for(lambda: asked.answered or bool(shared.lost), limit)
            if not asked.answered:
                message = f"{asked.command}: {shared.lost or f'no answer within {limit:g} s'}"
                raise ConnectionLost(message)
            del shared.asked[sequence]
        if asked.error:
            raise RpcError(asked.command, asked.error, asked.body)
        return asked.body or {}

    def _read(self) -> None:
        unpacker = msgpack.Unpacker(raw=False, unicode_errors="surrogateescape", strict_map_key=False)
        header: Mapping[str, Any] | None = None
        reason = "the agent ended the connection"
        try:
            while data := self._socket.recv(65536):
                unpacker.feed(data)
                for value in unpacker:
                    with self._shared.changed:
                        header = self._take(header, value)
                        self._shared.changed.notify_all()
        except (OSError, ValueError, KeyError, TypeError) as error:
            # An exception would end only this thread, so it is passed to the callers that wait.
            reason = f"the connection broke: {error!r}"
        with self._shared.changed:
            self._shared.lost = reason
            for stream in self._shared.streams.values():
                stream.end()
            self._shared.changed.notify_all()

    def _take(self, header: Mapping[str, Any] | None, value: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """Process a header, or the body that follows `header`. Return a header if its body must follow."""
        shared = self._shared
        if header is not None:
            sequence = header["Seq"]
            asked = shared.asked.get(sequence)
            if asked is not None and not asked.answered:
                asked.error, asked.body, asked.answered = header["Error"], value, True
            else:
                shared.streams[sequence].add(to_record(value))
            return None
        sequence, error = value["Seq"], value["Error"]
        asked = shared.asked.get(sequence)
        if asked is None or asked.answered:
            # Serf refuses some requests twice. The second error has no body; a record always has one.
            return value if sequence in shared.streams else None
        has_body = asked.command in (BODY_WITH_ERROR if error else WITH_BODY)
        if has_body and error not in LONE_ERRORS:
            return value
        asked.error, asked.answered = error, True
        if error:
            shared.streams.pop(sequence, None)
        return None
