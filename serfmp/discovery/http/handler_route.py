"""`/handlers`: asks members about the states of their handlers, as `serfmp handlers -cluster` does."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated, Final

from serfmp.bound import Bound
from serfmp.discovery.http.answers import QueryOptions, RequestError, require_members
from serfmp.discovery.http.routes import tag_filter
from serfmp.discovery.http.shared_results import Deliver, SharedResults
from serfmp.errors import UserError
from serfmp.model.handler_reports import create_survey, decode_reports, select_nodes
from serfmp.text.escaping import visible

if TYPE_CHECKING:
    from collections.abc import Callable

    from serfmp.discovery.catalog import Catalog
    from serfmp.io.http_messages import HttpRequest, HttpResponse, Wait
    from serfmp.model.questions import Body
    from serfmp.process.detector_channel import DetectorChannel
    from serfmp.process.loop import Loop

VIEWS_LIMIT: Final[Annotated[int, Bound("the answer is 503", memory="it * 1048576")]] = 16
"""Maximum number of distinct `/handlers` requests whose results are cached at a time."""

FRESH_FOR: Final = 10.0
"""Minimum seconds for which all members' handler reports are cached. Each refresh is a gossiped query."""

SELECTED_FRESH_FOR: Final = 2.5
"""Minimum seconds to cache handler reports when a request selects specific members."""

RATE: Final = 25
"""Limits the load on large clusters: a response with N members' reports is cached for at least N / `RATE` seconds."""


class HandlerRoute:
    """The `/handlers` endpoint. `answer` may raise `RequestError`."""

    def __init__(self, loop: Loop, detector: DetectorChannel, catalog: Catalog, wake: Callable[[str], None]) -> None:
        self._detector = detector
        self._catalog = catalog
        self._results = SharedResults(loop, wake, self._collect, VIEWS_LIMIT)

    def answer(self, request: HttpRequest, _rest: str) -> HttpResponse | Wait:
        """Return the handler reports of all members, or of the selected ones."""
        options, hosts = QueryOptions(request.query, {"name", "node", "tag"}), self._catalog.hosts
        nodes, has_tags = options.texts("node"), tag_filter(options)
        if not nodes:
            require_members(self._catalog)
        if nodes or options.texts("tag"):
            try:
                nodes = select_nodes(
                    (host.member for host in hosts.values()), nodes, lambda one: has_tags(hosts[one.name])
                )
            except UserError as error:
                raise RequestError(404, f"{visible(str(error))}.") from None
        return self._results.answer(request, json.dumps([options.text("name"), *nodes]))

    def _collect(self, key: str, deliver: Deliver) -> None:
        name, *nodes = json.loads(key)

        def receive(answers: dict[str, Body] | None, error: str) -> None:
            reports = decode_reports(answers or {})
            seconds = max(SELECTED_FRESH_FOR if nodes else FRESH_FOR, len(reports) / RATE)
            deliver({"error": error, "nodes": reports}, seconds)

        self._detector.ask(create_survey(name, nodes), receive)
