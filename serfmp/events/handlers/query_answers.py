"""Responses to queries from the output of their handlers, and reports of why no handler could respond.

A query can have several handlers on this node, and any of them may respond. So a failure is sent only when all of them
have ended, and the detector drops it if one has responded. It also drops it for an asker that has not asked for
failures, such as a Serf agent.

The report is text: the reason, such as `exit status 3`, in the first line. After it comes the end of the script's
standard error if the handler has `report_errors`. Without that option no text of the node leaves it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Final

from serfmp.bound import Bound
from serfmp.events.handlers.invocation import Invocation
from serfmp.events.handlers.results import Result, last_errors
from serfmp.model.handler_specs import HandlerSpec
from serfmp.model.requests import FailureRequest, RespondRequest
from serfmp.process.detector_channel import DetectorChannel

REPORTS: Final[Annotated[int, Bound("the oldest is not reported", memory="it * 1024")]] = 256
"""Maximum number of failures of queries that other handlers may still answer."""


class QueryAnswers:
    """Answers the queries of one worker. `invocations` contains its unfinished invocations."""

    def __init__(
        self, detector: DetectorChannel, invocations: Mapping[int, Invocation], warn: Callable[[str], None]
    ) -> None:
        self._detector = detector
        self._invocations = invocations
        self._warn = warn
        self._reports: dict[tuple[int, int], bytes] = {}
        self.unanswered = 0
        """Number of requests to the detector that it has not answered."""

    def on_result(self, invocation: Invocation, result: Result) -> None:
        """Respond with the output of a run, or report its failure. The invocation is no longer in `invocations`."""
        query = invocation.cause.query
        if query is None:
            return
        if result.reason or not result.output:
            self.on_failure(invocation, failure_report(invocation.spec, result) if result.reason else b"")
        else:
            request = RespondRequest(*query, result.output, invocation.spec.run.response_limit)
            self._ask(request, lambda error: self._on_response(invocation, error))

    def on_failure(self, invocation: Invocation, report: bytes) -> None:
        """Report why a run has not responded, once no other handler can. `report` is empty if there is no reason."""
        query = invocation.cause.query
        if query is None:
            return
        if report:
            if len(self._reports) >= REPORTS:
                del self._reports[next(iter(self._reports))]
            self._reports[query] = report
        if query in self._reports and all(other.cause.query != query for other in self._invocations.values()):
            self._ask(FailureRequest(*query, self._reports.pop(query)), lambda _error: None)

    def _on_response(self, invocation: Invocation, error: str) -> None:
        """Handle the detector's answer to a response."""
        if error:
            name = invocation.cause.label.partition(":")[2]
            self._warn(f"Failed to respond to query 'query: {name}': failed to respond to key query: {error}")
        self.on_failure(invocation, error.encode())

    def _ask(self, request: RespondRequest | FailureRequest, callback: Callable[[str], None]) -> None:
        def on_answer(_value: object, error: str) -> None:
            self.unanswered -= 1
            callback(error)

        self.unanswered += 1
        self._detector.ask(request, on_answer)


def failure_report(spec: HandlerSpec, result: Result) -> bytes:
    """Return what other members may learn about a failed run."""
    if not spec.run.report_errors:
        return b"the script could not be started" if result.error else result.reason.encode()
    errors = last_errors(spec, result)
    return b"\n".join(filter(None, (result.reason.encode(errors="surrogateescape"), errors)))
