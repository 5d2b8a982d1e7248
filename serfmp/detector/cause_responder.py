"""Responds to members that ask why the local services are down: with the drains, and the checks of the worker.

The detector imports this module for the first such query. Queries that arrive while the worker is asked share its
answer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from serfmp.detector import plain
from serfmp.detector.guarded_request import pass_request
from serfmp.model.check_status import CHECKS_PROCESS, Causes, CheckStatus, ShowChecks
from serfmp.model.owned_tags import DRAINS_TABLE, Drain
from serfmp.model.requests import RespondRequest
from serfmp.process.timeouts import with_timeout
from serfmp.services.causes import RESPONSE_LIMIT, Audience, disclose, encode_causes

if TYPE_CHECKING:
    from serfmp.detector.core import Core
    from serfmp.detector.effects import CausesWanted
    from serfmp.process.child import Child

CHECKS_TIMEOUT: Final = 0.9
"""Seconds for the worker to describe its checks."""

_UNANSWERED: Final = ("detector", 0, 0)
"""The ID of a request whose answer goes to no process."""


class CauseResponder:
    """Carries out the effect `CausesWanted`, whose rate the core limits."""

    def __init__(self, child: Child, core: Core) -> None:
        self._child = child
        self._core = core
        self._waiting: list[CausesWanted] = []

    def respond(self, query: CausesWanted) -> None:
        """Respond within `CHECKS_TIMEOUT`."""
        self._waiting.append(query)
        if len(self._waiting) > 1:
            return
        if self._child.config.registration or any(service.checks for service in self._child.config.services):
            on_answer = with_timeout(self._child.loop, CHECKS_TIMEOUT, self._receive, timeout_error="")
            self._child.request(CHECKS_PROCESS, ShowChecks(), on_answer)
        else:
            self._receive([], "")

    def _receive(self, checks: list[CheckStatus] | None, _error: str) -> None:
        queries, self._waiting = self._waiting, []
        config = self._child.config
        error = f"its {CHECKS_PROCESS} does not respond; see its log" if checks is None else ""
        drains = [row for row in self._core.table(DRAINS_TABLE).values() if isinstance(row, Drain)]
        others = Audience.KEY_HOLDER if config.keys else Audience.ANY_HOST
        for query in queries:
            shown = disclose(checks or (), query.service, Audience.OWN_AGENT if query.is_own else others)
            causes = Causes(config.node, shown, drains, error)
            response = RespondRequest(query.ltime, query.id, encode_causes(causes), RESPONSE_LIMIT)
            pass_request(self._child, self._core, _UNANSWERED, plain.to_plain(response))
