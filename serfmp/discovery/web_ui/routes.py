"""The endpoints that the web UI polls (docs/reference/openapi.yaml).

They fetch data from the detector one small batch at a time, to avoid delaying its probe acks.
"""

from __future__ import annotations

import codecs
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from heapq import nsmallest
from typing import TYPE_CHECKING, Final
from zlib import crc32

from msgspec import convert, structs

from serfmp.coroutines import Reply
from serfmp.discovery.catalog import Catalog
from serfmp.discovery.consul.kv import require_synced
from serfmp.discovery.http.answers import QueryOptions, json_response, require_members, to_json
from serfmp.discovery.http.cause_route import describe_result
from serfmp.discovery.http.shared_results import Deliver, SharedResults
from serfmp.discovery.round_trips import NODES_PER_REQUEST
from serfmp.errors import UserError
from serfmp.io.http_messages import HttpRequest, HttpResponse, Wait
from serfmp.model.check_status import CHECKS_PROCESS, CheckStatus, ShowChecks
from serfmp.model.members import MemberStatus
from serfmp.model.registration_requests import HeartbeatAgesRequest
from serfmp.model.requests import CoordinateRequest, RoundTripsRequest, WhyRequest
from serfmp.model.services.registrations import list_heartbeats
from serfmp.services.causes import for_readers
from serfmp.text.observations import Evidence, History, cause, sentence
from serfmp.wire.address import join_host_port

if TYPE_CHECKING:
    from serfmp.discovery.web_ui.rollout_routes import RolloutRoutes
    from serfmp.model.definitions import Registration
    from serfmp.model.questions import Body
    from serfmp.model.values import ValueEntry
    from serfmp.process import frames
    from serfmp.process.child import Child
    from serfmp.process.detector_channel import DetectorChannel

COORDINATES_LIMIT: Final = 512
"""Maximum number of members on the web UI's map. Beyond it, the map shows a sample."""

EXPLAINED_LIMIT: Final = 32
"""Maximum number of members whose `/why` responses are cached at a time. Beyond it, the answer is 503."""

LOCAL_PERIOD: Final = 0.5
"""Seconds for which local check results and `/why` responses are cached."""

DISTANCE_PERIOD: Final = 1.5
"""Seconds to cache round-trip times and network coordinates. Large clusters cache them for longer."""

ROUND_TRIPS_RATE: Final = 1000
COORDINATES_RATE: Final = 100
"""Maximum member coordinates to fetch per second. They cost ten times more to fetch than round-trip times."""

COORDINATES_AT_ONCE: Final = 32

SHORT_VALUE: Final = 128
"""Largest value that `/values` returns whole, in bytes."""

PREVIEW: Final = 256
"""Bytes of each value that the web UI displays. Kept small because the UI polls every key."""

CHECKS_TIMEOUT: Final = 0.9
"""Seconds to wait for the worker to report its check results."""

_CONTROLS: Final = rb"[\x00-\x08\x0e-\x1a\x1c-\x1f\x7f]"
"""The control characters other than white space and escape."""

_Coordinate = tuple[list[float], float, float, float]


class WebUiRoutes:
    """The web UI's endpoints. Each takes the request and the rest of its path, and may raise `RequestError`."""

    def __init__(
        self,
        child: Child,
        detector: DetectorChannel,
        catalog: Catalog,
        values: Mapping[str, ValueEntry],
        registered: Mapping[str, Registration],
        wake: Callable[[str], None],
        query_time: Callable[[], int],
    ) -> None:
        self._query_time = query_time
        self._child = child
        self._detector = detector
        self._catalog = catalog
        self._values = values
        self._registered = registered
        self._wake = wake
        start = child.loop.tasks.start
        self._round_trips = SharedResults(child.loop, wake, lambda _key, done: start(self._collect_round_trips(done)))
        self._coordinates = SharedResults(child.loop, wake, lambda _key, done: start(self._collect_coordinates(done)))
        self._histories = SharedResults(child.loop, wake, self._collect_history, EXPLAINED_LIMIT)
        self._checks = SharedResults(child.loop, wake, self._collect_checks)
        self._rollouts: RolloutRoutes | None = None

    def round_trips(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return the estimated round-trip time to each live member."""
        QueryOptions(request.query, ())
        require_members(self._catalog)
        return self._round_trips.answer(request)

    def coordinates(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return the network coordinates of up to `COORDINATES_LIMIT` live members."""
        QueryOptions(request.query, ())
        require_members(self._catalog)
        return self._coordinates.answer(request)

    def why(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return what `serfmp why` prints."""
        return self._histories.answer(
            request, QueryOptions(request.query, {"node"}).text("node") or self._catalog.local
        )

    def checks(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return the last results of the local checks."""
        QueryOptions(request.query, ())
        return self._checks.answer(request)

    def values(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """List the key-value store's entries, with the beginning of each text. `q` searches all of it.

        `key` selects one entry, with its whole text.
        Showing values is safe, because `/v1/kv` requires the same permission.
        """
        options = QueryOptions(request.query, {"q", "key"})
        words, wanted = options.text("q").lower().split(), options.text("key")
        stored = {key: entry for key, entry in self._values.items() if entry.value is not None}
        require_synced(self._catalog.store_staleness, is_empty=not stored, is_list=True)
        entries = sorted((key, entry) for key, entry in stored.items() if wanted in {"", key})
        # The web UI polls, and the list of a full store has megabytes.
        tag = f'"{hash(tuple((key, entry.rank) for key, entry in entries)):x}"'
        if request.headers.get("if-none-match", "").removeprefix("W/") == tag:  # a proxy that compresses weakens it
            return HttpResponse(304, b"", headers=(("ETag", tag),))
        rows = [
            {
                "key": key,
                "version": entry.version,
                "writer": entry.writer,
                "size": len(entry.value),
                "by": entry.by,
                "value": _short_text(entry.value),
                "preview": _preview(entry.value),
                **_describe_encoding(entry.value, is_whole=bool(wanted)),
                **({"text": entry.value.decode(errors="backslashreplace")} if wanted else {}),
            }
            for key, entry in entries
            if entry.value is not None and (not words or _has_words(entry, words))
        ]
        return json_response(to_json({"values": rows}), ("ETag", tag))

    def rollouts(self, request: HttpRequest, rollout: str) -> HttpResponse | Wait:
        """Return the list of rollouts or, given a rollout ID, that rollout's nodes."""
        options = QueryOptions(request.query, () if rollout else ("latest", "q"))
        require_members(self._catalog)
        if words := options.text("q").lower().split():
            return self.rollout_routes().search(request, words)
        return self.rollout_routes().answer(request, rollout, is_latest=options.flag("latest"))

    def rollout_routes(self) -> RolloutRoutes:
        """Return the rollout endpoints, which are loaded on first use."""
        if self._rollouts is None:
            from serfmp.discovery.web_ui.rollout_routes import RolloutRoutes

            self._rollouts = RolloutRoutes(
                self._child.loop, self._detector, self._catalog, self._values, self._wake, self._query_time
            )
        return self._rollouts

    def on_query(self, update: frames.QueryUpdate) -> None:
        """Forward an update about one of this process's queries to the rollout endpoints."""
        if self._rollouts is not None:
            self._rollouts.on_query(update)

    def _living(self) -> list[str]:
        return [name for name, host in self._catalog.hosts.items() if host.member.status is MemberStatus.ALIVE]

    async def _collect_round_trips(self, deliver: Deliver) -> None:
        nodes = self._living()
        found: dict[str, float] = {}
        for start in range(0, len(nodes), NODES_PER_REQUEST):
            request = RoundTripsRequest(tuple(nodes[start : start + NODES_PER_REQUEST]))
            reply: Reply[list[float | None]] = Reply()
            self._detector.ask(request, reply)
            with suppress(UserError):
                seconds = zip(request.nodes, await reply, strict=False)
                found.update((node, round(one, 6)) for node, one in seconds if one is not None)
        deliver({"round_trips": found}, max(DISTANCE_PERIOD, len(nodes) / ROUND_TRIPS_RATE))

    async def _collect_coordinates(self, deliver: Deliver) -> None:
        living, local = self._living(), self._catalog.local
        # By a hash, so that the sample keeps its members while others come and go.
        sample = nsmallest(
            COORDINATES_LIMIT, living, lambda name: (name != local, crc32(name.encode(errors="replace")))
        )
        sample.sort()
        rows: list[dict[str, object]] = []
        for start in range(0, len(sample), COORDINATES_AT_ONCE):
            replies = {node: Reply[_Coordinate | None]() for node in sample[start : start + COORDINATES_AT_ONCE]}
            for node, reply in replies.items():
                self._detector.ask(CoordinateRequest(node), reply)
            for node, reply in replies.items():
                with suppress(UserError):
                    if coordinate := await reply:
                        vector, error, adjustment, height = coordinate
                        rows.append(
                            {"node": node, "vector": vector, "height": height, "adjustment": adjustment, "error": error}
                        )
        deliver({"total": len(living), "coordinates": rows}, max(DISTANCE_PERIOD, len(sample) / COORDINATES_RATE))

    def _collect_history(self, node: str, deliver: Deliver) -> None:
        def receive(rows: list[dict[str, Body]] | None, error: str) -> None:
            host = self._catalog.hosts.get(node)
            status = "none" if host is None else host.member.status.label
            entries = tuple(convert({**row, "source": _source_text(row["source"])}, Evidence) for row in rows or ())
            reason = error or cause(History(node, status, 0.0, entries))
            texts = [{"at": entry.at, "text": sentence(entry)} for entry in entries]
            deliver({"node": node, "status": status, "cause": reason, "entries": texts}, LOCAL_PERIOD)

        self._detector.ask(WhyRequest(node), receive)

    def _collect_checks(self, _key: str, deliver: Deliver) -> None:
        def receive(checks: list[CheckStatus] | None, error: str) -> None:
            def finish(ages: dict[str, float] | None, _error: str) -> None:
                dated = _date_heartbeats(checks or [], list(self._registered.values()), ages or {})
                deliver({"error": error, "checks": list(map(describe_result, for_readers(dated)))}, LOCAL_PERIOD)

            if self._registered:
                self._detector.ask(HeartbeatAgesRequest(), finish)
            else:
                finish({}, "")

        config = self._child.config
        if config.registration or any(service.checks for service in config.services):
            self._child.request(CHECKS_PROCESS, ShowChecks(), receive, CHECKS_TIMEOUT)
        else:
            receive([], "")


def _date_heartbeats(
    checks: list[CheckStatus], registrations: list[Registration], ages: Mapping[str, float]
) -> list[CheckStatus]:
    """Give each TTL check the time of its last heartbeat, which only the detector knows."""
    ids = (check.id for one in registrations for check in one.checks if not check.probe)
    rows = zip(list_heartbeats(registrations), ids, strict=True)
    times = {(row.id, row.check): time.time() - ages[id] for row, id in rows if id in ages}
    return [structs.replace(check, at=times.get((check.id, check.check), check.at)) for check in checks]


def _has_words(entry: ValueEntry, words: list[str]) -> bool:
    content = _decode(entry.value or b"")[1]
    text = f"{entry.key} {content} {entry.writer} {entry.by}".lower()
    return all(word in text for word in words)


def _decode(value: bytes) -> tuple[str, str]:
    """Return the likely encoding of a value, and its text. A `binary` value has none."""
    if b"\0" not in value:  # as in git and grep. A tar file is valid UTF-8.
        with suppress(UnicodeDecodeError):
            return "utf-8", value.decode()
        # Almost any bytes decode in a legacy encoding, so they must also look like text.
        is_mostly_ascii = 2 * len(value.decode("ascii", "ignore")) >= len(value)
        if is_mostly_ascii and not re.search(_CONTROLS, value):
            with suppress(UnicodeDecodeError):
                return "latin-1", value.decode("cp1252")  # as browsers read Latin-1
    return "binary", ""


def _describe_encoding(value: bytes, *, is_whole: bool) -> dict[str, str]:
    encoding, text = _decode(value)
    if encoding != "latin-1":
        return {"encoding": encoding}
    return {"encoding": encoding, "latin1": text if is_whole or len(text) <= PREVIEW else f"{text[:PREVIEW]}…"}


def _preview(value: bytes) -> str | None:
    """Return the beginning of a text, with an ellipsis if more follows; None if the value is binary."""
    is_whole = len(value) <= PREVIEW
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(value[:PREVIEW], final=is_whole)
    except UnicodeDecodeError:
        return None
    return text if is_whole else f"{text}…"


def _short_text(value: bytes) -> str | None:
    try:
        return value.decode() if len(value) <= SHORT_VALUE else None
    except UnicodeDecodeError:
        return None


def _source_text(source: Body) -> str:
    match source:
        case [str(host), int(port)]:
            return join_host_port(host, port)
    return ""
