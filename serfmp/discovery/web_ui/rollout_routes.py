"""Serves rollout history and progress at `/rollouts` and `/rollouts/ID`.

Fetching this data takes a cluster-wide query. The more nodes are asked, the longer the result is cached.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from serfmp.discovery.http.answers import RequestError, describe_steps, json_response, to_json
from serfmp.discovery.http.shared_results import KEPT_FOR, WATCH_PERIOD, Deliver, SharedResults
from serfmp.discovery.web_ui.missing import MissingByNode, describe_absent
from serfmp.discovery.web_ui.verdict import RolloutNews
from serfmp.errors import RemoteError, UserError
from serfmp.io.http_messages import Wait
from serfmp.model.members import MemberStatus
from serfmp.model.owned_tags import ORCHESTRATION_FILTER, has_orchestration
from serfmp.model.requests import QueryRequest
from serfmp.model.values import RELEASES_PREFIX
from serfmp.rollout.cluster import ClusterView, KnownMember
from serfmp.rollout.desired_release import DesiredRelease, DesiredReport, read_releases, report_on
from serfmp.rollout.driver import next_steps, status_queries
from serfmp.rollout.driver.keep import find_admitted
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.driver.trouble import Sign, list_troubles, serves_other_release
from serfmp.rollout.messages import (
    FAILURES,
    ID_PATTERN,
    QUERY,
    History,
    HostState,
    ListRuns,
    NodeStatus,
    Reply,
    RolloutPlan,
    unpack_plan,
)
from serfmp.rollout.progress import RolloutStatus, RolloutSummary
from serfmp.rollout.releases import find_last_runs, group_by_release
from serfmp.rollout.steps import TICK, Procedure, RolloutDriver, RolloutQuery, Survey
from serfmp.rollout.texts import grouped, release_label
from serfmp.text.escaping import visible

if TYPE_CHECKING:
    from serfmp.discovery.catalog import Catalog
    from serfmp.io.http_messages import HttpRequest, HttpResponse
    from serfmp.model.values import ValueEntry
    from serfmp.process import frames
    from serfmp.process.detector_channel import DetectorChannel
    from serfmp.process.loop import Loop

LISTED_LIMIT: Final = 50
"""Maximum number of rollouts listed in the web UI. Beyond it, older ones are left out, unless they are unfinished."""

FOLLOWED_LIMIT: Final = 4
"""Maximum number of rollouts whose per-node status can be viewed concurrently in the web UI.

Beyond it, the answer is 503.
"""

PAUSE: Final = 1.5
"""Minimum seconds between the end of one rollout status refresh and the next."""

RESPONSE_RATE: Final = 20
"""Rate limit for polling rollout status, in node responses per second for each endpoint."""

QUIET_PERIOD: Final = 120.0
"""Seconds between the overview's surveys while the cluster has no queries. Rollouts begin and end with a query."""

FAILURE_SHOWN_FOR: Final = 24 * 3600.0
"""Seconds after its start for which the overview lists a rollout that ended with failures, if none has followed it."""

_OVER: Final = frozenset({RolloutStatus.OK, RolloutStatus.ENDED})

_Fields = Mapping[str, object]


class _Listing(NamedTuple):
    """The last list of all rollouts, oldest first, with the nodes that remember each, and its response."""

    summaries: Sequence[RolloutSummary]
    nodes: Mapping[str, Sequence[str]]
    fields: _Fields


class RolloutRoutes:
    """The two rollout endpoints. The owner must call `on_query` for each `QueryUpdate` from the detector."""

    def __init__(
        self,
        loop: Loop,
        detector: DetectorChannel,
        catalog: Catalog,
        values: Mapping[str, ValueEntry],
        wake: Callable[[str], None],
        query_time: Callable[[], int],
    ) -> None:
        self._query_time = query_time
        self._activity: object = None
        """The result of `_read_activity` when the overview last asked."""
        self._values = values
        self._loop = loop
        self._detector = detector
        self._catalog = catalog
        self._results = {
            False: SharedResults(loop, wake, self._collect_list, 2),
            True: SharedResults(loop, wake, lambda key, deliver: self._run(self._show(key), deliver), FOLLOWED_LIMIT),
        }
        self._queries: dict[int, RolloutQuery] = {}
        """The open queries for rollout status, by request ID."""
        self._plans: dict[str, RolloutPlan] = {}
        """The plans of recently viewed rollouts, so that each is fetched only once."""
        self._news: RolloutNews | None = None
        self._absent: MissingByNode = {}
        """The missing services, as the overview has last seen them."""
        self._basis: tuple[set[str], MissingByNode] = set(), {}
        """The members and the missing services from which `_news` was made."""
        self._listing: _Listing | None = None
        loop.call_every(KEPT_FOR, self._forget_listing)

    def watch(self, absent: MissingByNode) -> tuple[RolloutNews | None, float]:
        """Ask the members when that is due. Return the overview's news if they are recent, and `Watched.pause`."""
        self._absent, news = absent, self._news or RolloutNews()
        is_outdated = self._basis != (set(self._orchestration_members()), absent)
        is_running = any(one["status_text"] == "running" for one in news.rollouts)
        is_catching_up = any(one["state"] == "running" for one in news.lacking)
        is_quiet = self._read_activity() == self._activity and not (news.rollouts or news.lacking)
        period = 0.0 if is_outdated or is_running or is_catching_up else QUIET_PERIOD if is_quiet else WATCH_PERIOD
        is_recent, pause = self._results[False].watch(History.LATEST.name, period)
        return self._news if is_recent else None, pause

    def search(self, request: HttpRequest, words: Sequence[str]) -> HttpResponse | Wait:
        """Return the list of the rollouts that have all these words, however old they are."""
        response = self._results[False].answer(request, History.ALL.name)
        if isinstance(response, Wait) or self._listing is None:
            return response
        summaries, nodes, fields = self._listing
        found = [one for one in summaries if _has_words(one, nodes.get(one.task.id, ()), words)]
        return json_response(to_json({**fields, **_describe_list(found)}))

    def _forget_listing(self) -> None:
        if History.ALL.name not in self._results[False]:
            self._listing = None

    def answer(self, request: HttpRequest, rollout: str, *, is_latest: bool = False) -> HttpResponse | Wait:
        """Return a rollout's nodes, or the rollout list if the ID is empty.

        `is_latest` limits the list to the open rollouts and the newest one of each name.
        """
        if rollout and not re.match(ID_PATTERN, rollout):
            raise RequestError(400, f"Invalid rollout ID '{visible(rollout)}': expected 8 hexadecimal digits.")
        return self._results[bool(rollout)].answer(
            request, rollout or (History.LATEST if is_latest else History.ALL).name
        )

    def on_query(self, update: frames.QueryUpdate) -> None:
        """Pass a node's response to the rollout lookup that sent the query."""
        if update.kind == "response" and update.number in self._queries:
            self._queries[update.number].on_answer(update.node, update.payload)

    def _read_activity(self) -> object:
        """Return the query clock, which only gossiped queries advance, and the versions of the desired releases.

        The members' tags are part of it, because they decide which hosts need a release. They also cover the services.
        """
        releases = {entry.rank for key, entry in self._values.items() if key.startswith(RELEASES_PREFIX)}
        tags = [host.member.tags for host in self._catalog.hosts.values()] if releases else []
        return self._query_time(), releases, tags

    def _collect_list(self, key: str, deliver: Deliver) -> None:
        history = History[key]
        if history is History.LATEST:
            self._activity = self._read_activity()
        self._poll(RolloutDriver(self._list(history)), [], deliver, is_direct=history is History.LATEST)

    def _run(self, procedure: Procedure[tuple[_Fields, int]], deliver: Deliver) -> None:
        """Send the queries of `procedure`, and deliver its result.

        The procedure returns the JSON fields and how many nodes it asked.
        """
        self._poll(RolloutDriver(procedure), [], deliver)

    def _poll(
        self,
        driver: RolloutDriver[tuple[_Fields, int]],
        numbers: list[int],
        deliver: Deliver,
        *,
        is_direct: bool = False,
    ) -> None:
        """Send the queries that are due, and repeat until `driver` is done. `numbers` collects their request IDs.

        With `is_direct`, the first queries are not gossiped.
        """
        for query in driver.poll(self._loop.clock()):
            request = QueryRequest(
                QUERY,
                query.payload,
                query.nodes,
                ORCHESTRATION_FILTER,
                False,
                0,
                query.timeout,
                direct=is_direct or query.is_direct,
            )
            # A query that cannot be sent is repeated like a lost one, and its nodes count as silent in the end.
            numbers.append(self._detector.ask(request, lambda _start, _error: None))
            self._queries[numbers[-1]] = query
        if not driver.is_done:
            self._loop.call_later(TICK, lambda: self._poll(driver, numbers, deliver))
            return
        for number in numbers:
            self._queries.pop(number, None)
        fields, asked = driver.result
        deliver(fields, _pause(asked))

    def _orchestration_members(self) -> list[str]:
        members = (host.member for host in self._catalog.hosts.values())
        return [
            member.name for member in members if member.status is MemberStatus.ALIVE and has_orchestration(member.tags)
        ]

    def _members(self) -> list[KnownMember]:
        members = (host.member for host in self._catalog.hosts.values())
        return [KnownMember(one.name, one.status.label, one.tags, one.record) for one in members]

    def _list(self, history: History) -> Procedure[tuple[_Fields, int]]:
        tagged, absent = self._orchestration_members(), self._absent
        gather = Survey(ListRuns(wants_last_runs=True, history=history), tagged)
        summaries = yield from status_queries.summarize_all(gather, history)
        members, (releases, unreadable) = self._members(), read_releases(self._values.values())
        desired = [report_on(one, members, gather.replies) for _, one in sorted(releases.items())]
        if history is History.LATEST:
            news = _find_news(summaries, desired, gather.replies, members)
            self._news = news._replace(absent=describe_absent(absent, summaries, releases))
            self._basis = set(tagged), absent
        fields = {
            "problems": grouped(gather.refusals) + unreadable,
            "kept": list(map(_describe_desired, desired)),
            "releases": _describe_releases(gather.replies) if history is History.ALL else [],
        }
        if history is History.ALL:
            self._listing = _Listing(summaries, _find_nodes(gather.replies), {"at": time.time(), **fields})
        return {**fields, **_describe_list(summaries)}, len(tagged)

    def _show(self, rollout: str) -> Procedure[tuple[_Fields, int]]:
        tagged, members = set(self._orchestration_members()), self._members()
        gone = [one.name for one in members if one.name not in tagged and has_orchestration(one.tags)]
        try:
            known = self._plans.pop(rollout, None)
            plan = known or unpack_plan((yield from status_queries.find(rollout, tagged, gone)))
        except (UserError, RemoteError) as error:
            return _describe_missing(rollout, str(error)), len(tagged)
        self._plans[rollout] = plan
        if len(self._plans) > FOLLOWED_LIMIT:
            del self._plans[next(iter(self._plans))]
        # Like `-show`, remember no earlier answer: a node that has died since then is `unknown`.
        progress = RolloutProgress(plan)
        yield from find_admitted(progress, members)
        living = [node for node in progress.plan.participants if node in tagged]
        progress.absorb_silence(set(progress.plan.participants) - tagged)
        replies = yield from status_queries.refresh(progress, living)
        desired = read_releases(self._values.values())[0].get(plan.task.name)
        report = next_steps.verify_desired(progress.report(), desired)
        task = replace(plan.task, size=len(report.nodes))
        summary = _describe(RolloutSummary(task, report.counts, (), report.status))
        fields = {
            "id": rollout,
            "error": "",
            "rollout": {**summary, "status_text": report.status_text},
            "nodes": [_describe_node(node, status) for node, status in report.nodes.items()],
            "absent": {**report.plan.absent, **ClusterView(members).find_absent(report.nodes)},
        }
        if not replies:  # they may all be restarting, so it is not `stopped`, and advice to resume could be wrong
            cause = f"No node of rollout {rollout} is responding"
            unknown = {**summary, "status": "unknown", "status_text": "unknown"}
            return {**fields, "error": cause, "rollout": unknown, "problems": [cause], "advice": []}, len(living)
        advice = yield from next_steps.find_remedies(report, desired, members)
        return {
            **fields,
            "problems": [*report.problems, *report.warnings],
            "remedies": describe_steps(one.advice for one in advice.remedies),
            "repair": advice.repair,
            "advice": describe_steps([*next_steps.describe(advice), *next_steps.advise(report)]),
        }, len(living)


def select_listed(oldest_first: Sequence[RolloutSummary]) -> list[RolloutSummary]:
    """Return the newest rollouts and all unfinished ones, the newest first."""
    return [one for age, one in enumerate(reversed(oldest_first)) if age < LISTED_LIMIT or one.status not in _OVER]


def _describe_list(oldest_first: Sequence[RolloutSummary]) -> _Fields:
    return {"rollouts": list(map(_describe, select_listed(oldest_first))), "total": len(oldest_first)}


def _find_nodes(replies: Mapping[str, Reply]) -> dict[str, list[str]]:
    nodes = defaultdict(list)
    for node, reply in replies.items():
        for entry in reply.entries:
            nodes[entry.task.id].append(node)
    return nodes


def _has_words(summary: RolloutSummary, nodes: Sequence[str], words: Sequence[str]) -> bool:
    """Return whether each word is in a rollout's row of the list, or in the name of one of its nodes."""
    task = summary.task
    author = f"{task.user}@{task.host}" if task.user or task.host else task.origin
    shown = [task.name, task.payload.decode(errors="replace"), "rollback" if task.rollback else "", task.id, author]
    text = " ".join([*shown, summary.status_text, *(state.value for state in summary.all_counts), *nodes]).lower()
    return all(word in text for word in words)


def _find_news(
    summaries: Sequence[RolloutSummary],
    desired: Sequence[DesiredReport],
    replies: Mapping[str, Reply],
    members: Sequence[KnownMember],
) -> RolloutNews:
    """Return what needs attention. `summaries` are the unfinished rollouts and the newest one of each name."""
    unfinished = [one for one in reversed(summaries) if one.status not in _OVER]
    newest, since = {one.task.name: one for one in summaries}, time.time() - FAILURE_SHOWN_FOR
    ended = [one for one in newest.values() if one.status is RolloutStatus.ENDED and one.task.created > since]
    failed = [one for one in ended if not FAILURES.isdisjoint(one.counts)]
    rejected = {node: [run for run in reply.last_runs if run.is_rejected] for node, reply in replies.items()}
    view = ClusterView(member for member in members if rejected.get(member.name))
    troubles = list_troubles(unfinished, rejected, view, {one.release.name: one.release for one in desired})
    named = {one.task.id for one in failed}
    return RolloutNews(
        rollouts=[_describe(one) for one in (*unfinished, *failed)],
        lacking=[
            {**_describe_standing(report, node), "release": _describe_release(report.release)}
            for report in desired
            for node in report.lacking
        ],
        in_service=[one.seen for one in troubles if one.sign is Sign.IN_SERVICE and one.rollout not in named],
        left_behind=sum(serves_other_release(report, node) for report in desired for node in report.lacking),
    )


def _describe_missing(rollout: str, error: str) -> _Fields:
    return {"id": rollout, "error": error, "nodes": [], "absent": {}, "problems": []}


def _describe_node(node: str, status: NodeStatus) -> _Fields:
    return {
        "node": node,
        "state": status.state.value,
        "code": status.code,
        "started": status.started,
        "seconds": status.seconds,
        "detail": status.detail,
    }


def _pause(asked: int) -> float:
    return max(PAUSE, asked / RESPONSE_RATE)


def _describe(summary: RolloutSummary) -> _Fields:
    task, counts = summary.task, summary.counts
    return {
        "id": task.id,
        "name": task.name,
        "payload": task.payload.decode(errors="replace"),
        "created": task.created,
        "origin": task.origin,
        "size": task.size,
        "status": summary.status.value,
        "states": {state.value: number for state, number in counts.items()},
        "status_text": summary.status_text,
        "counts": {state.value: number for state, number in summary.all_counts.items()},
        "user": task.user,
        "host": task.host,
        "service": task.service,
        "keep": task.keep,
        "rollback": task.rollback,
    }


def _describe_releases(replies: Mapping[str, Reply]) -> list[_Fields]:
    """Return the nodes that have each release. Rollouts without a payload install no release, and are omitted."""
    names = sorted({run.name for reply in replies.values() for run in reply.last_runs if run.payload})
    return [
        {
            "name": name,
            "payload": run.payload.decode(errors="replace"),
            "label": release_label(run.payload),
            "state": run.state.value,
            "nodes": nodes,
        }
        for name in names
        for run, nodes in group_by_release(find_last_runs(name, replies))
    ]


def _describe_desired(report: DesiredReport) -> _Fields:
    release = report.release
    return {
        **_describe_release(release),
        "hosts": len(report.hosts),
        "installed": len(report.hosts) - len(report.lacking),
        "lacking": [_describe_standing(report, node) for node in report.lacking],
        "previous": release.previous.decode(errors="replace"),
        "undoes_previous": release.undoes_previous,
        "advice": describe_steps(next_steps.advise_catch_up(report)),
    }


def _describe_release(release: DesiredRelease) -> _Fields:
    return {"id": release.id, "name": release.name, "payload": release.payload.decode(errors="replace")}


def _describe_standing(report: DesiredReport, node: str) -> _Fields:
    standing, run = report.hosts[node], report.last_runs.get(node)
    fields = {"node": node, "state": standing.state.value, "detail": standing.detail}
    if standing.state is not HostState.LATER or run is None:
        return fields
    label = release_label(run.payload) or "without a payload"
    subject = f"ran {label} again" if run.payload == report.release.payload else f"runs another release, {label}"
    fate = ", which failed" if run.state in FAILURES else ", which was aborted" if run.is_rejected else ""
    return {**fields, "detail": f"{subject}{fate} (rollout {run.id})", "last_run": run.state.value}
