"""`/overview`: the verdict on the cluster, its counts, and the first few problems of each kind.

It never waits. Members and instances are current, while handlers and rollouts come from the last survey of the members.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from heapq import nsmallest
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs

from serfmp.discovery.http.answers import QueryOptions, json_response, to_json
from serfmp.discovery.http.cause_route import rank_state
from serfmp.discovery.http.handler_route import count_troubled
from serfmp.discovery.http.shared_results import PATIENCE, WATCH_PERIOD
from serfmp.discovery.web_ui.missing import MissingServices, describe_absent
from serfmp.discovery.web_ui.verdict import Facts, RolloutNews, judge
from serfmp.model.handler_reports import ABSENT, SERF
from serfmp.model.handler_runs import State
from serfmp.model.members import MemberStatus
from serfmp.model.services.instances import ServiceState, instance_map
from serfmp.model.stale_view import Statement

if TYPE_CHECKING:
    from serfmp.discovery.catalog import Catalog
    from serfmp.discovery.http.handler_route import HandlerRoute
    from serfmp.discovery.http.outage_watch import OutageWatch
    from serfmp.discovery.listings import Listing
    from serfmp.discovery.web_ui.rollout_routes import RolloutRoutes
    from serfmp.io.http_messages import HttpRequest, HttpResponse

ROWS: Final = 8
"""Number of rows for each kind of problem."""

SHORTEST_PAUSE: Final = 0.4
"""Seconds after which the web UI asks again while a survey is under way."""

_HANDLER_RANKS: Final = {state.value: state.rank for state in State}


class OverviewRoute:
    """The `/overview` and `/missing` endpoints. `rollouts` is None without the `orchestration` setting."""

    def __init__(
        self,
        catalog: Catalog,
        outages: OutageWatch,
        handlers: HandlerRoute,
        rollouts: Callable[[], RolloutRoutes] | None,
    ) -> None:
        self._catalog = catalog
        self._outages = outages
        self._handlers = handlers
        self._rollouts = rollouts
        self._missing = MissingServices(catalog)

    def answer(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """Return the overview. Its verdict says so if the agent's view may be stale."""
        QueryOptions(request.query, ())
        return json_response(self._describe(may_ask=self._catalog.completeness.allows(Statement.ALL_MEMBERS)))

    def missing(self, request: HttpRequest, _rest: str) -> HttpResponse:
        """Return all the missing services of which the overview has the first few. It asks only if there are any."""
        QueryOptions(request.query, ())
        may_ask = self._catalog.completeness.allows(Statement.ALL_MEMBERS) and bool(self._missing.by_node())
        return json_response(to_json({"missing": self._watch_rollouts(may_ask=may_ask)[0].absent}))

    def _watch_rollouts(self, *, may_ask: bool) -> tuple[RolloutNews, bool, float]:
        """Return what is known, whether it comes from a recent survey, and the seconds until there may be more."""
        absent = self._missing.by_node()
        news, pause = self._rollouts().watch(absent) if self._rollouts and may_ask else (None, WATCH_PERIOD)
        # With orchestration, only the survey tells whether a rollout is restarting a missing service.
        return news or RolloutNews(absent=() if self._rollouts else describe_absent(absent)), bool(news), pause

    def prepare(self) -> Iterator[bytes]:
        """Do the slow part of `first_event` ahead of it, yielding b"" between the steps."""
        return self._missing.read_in_steps()

    def first_event(self) -> bytes:
        """Return the overview as a server-sent event, without asking any member. It saves a new page one request."""
        return b"event: overview\ndata: %s\n\n" % self._describe(may_ask=False)

    def _describe(self, *, may_ask: bool) -> bytes:
        catalog = self._catalog
        alive = {name for name, host in catalog.hosts.items() if host.member.status is MemberStatus.ALIVE}
        survey, pause = self._handlers.watch(alive) if may_ask else (None, PATIENCE)
        known, has_news, news_pause = self._watch_rollouts(may_ask=may_ask)

        failed = sorted(name for name, host in catalog.hosts.items() if host.member.status is MemberStatus.FAILED)
        reports = [report for report in (survey.nodes if survey else ()) if report["node"] in alive]
        silent = [
            {"node": one["node"], "error": one["error"]} for one in reports if one["error"] not in {"", ABSENT, SERF}
        ]
        # A member that has returned since the survey was not asked.
        has_handlers = survey and not survey.error and all(one["error"] != ABSENT for one in reports)
        missing = "Handlers" if not has_handlers else "Rollouts" if self._rollouts and not has_news else ""
        listings = catalog.select(None)
        states = Counter(listing.state for listing in listings)
        facts = Facts(
            node=catalog.local,
            doubt=catalog.completeness.reason,
            last_known=sorted(catalog.last_known),
            outages=[outage.service for outage in self._outages.outages()],
            failed=len(failed),
            silent=len(silent),
            serf=sum(report["error"] == SERF for report in reports),
            troubled=sum(map(count_troubled, reports)),
            instances={state.value: number for state, number in states.items()},
            news=known,
            missing=missing,
        )
        counts = {
            "members": len(alive) + len(failed),
            "alive": len(alive),
            "instances": len(listings),
            "passing": states[ServiceState.PASSING],
            "running": sum(one["status_text"] == "running" for one in known.rollouts) if has_news else None,
        }
        problems = {
            "failed": _first([{"node": name} for name in failed]),
            "silent": _first(silent),
            "down": _first_instances(listings, [state for state in ServiceState if not state.is_usable]),
            "warned": _first_instances(listings, [ServiceState.WARNING]),
            "handlers": {"total": facts.troubled, "rows": _worst_handlers(reports), "at": survey.at if survey else 0},
            "rollouts": _first(known.rollouts),
            "lacking": _first(known.lacking),
            "missing": _first(known.absent),
        }
        verdict, pause = structs.asdict(judge(facts)), max(SHORTEST_PAUSE, min(pause, news_pause, WATCH_PERIOD))
        return to_json({"verdict": verdict, "counts": counts, "problems": problems, "pause": pause})


def _first(rows: Sequence[Mapping[str, object]]) -> dict[str, object]:
    return {"total": len(rows), "rows": rows[:ROWS]}


def _first_instances(listings: Iterable[Listing], states: Sequence[ServiceState]) -> dict[str, object]:
    found = [listing for listing in listings if listing.state in states]
    worst = nsmallest(ROWS, found, lambda listing: rank_state(listing.state))
    return {
        "total": len(found),
        "rows": [instance_map(one.instance) for one in worst],
        "states": list(map(str, states)),
    }


def _worst_handlers(reports: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    rows = ({"node": report["node"], **handler} for report in reports for handler in report["handlers"])
    return nsmallest(ROWS, rows, lambda row: -_HANDLER_RANKS.get(row["state"], 0))
