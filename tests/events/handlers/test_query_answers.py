"""The one outcome that a worker reports for all handlers of a query."""

from types import SimpleNamespace

import pytest

from serfmp.config.handlers import parse_handlers
from serfmp.events.handlers.invocation import create_cause, create_invocation
from serfmp.events.handlers.query_answers import QueryAnswers
from serfmp.events.handlers.results import Disposition, Result
from serfmp.model.events import QueryReceived
from serfmp.model.requests import FailureRequest, RespondRequest

SILENT, LOUD = Result(code=0), Result(code=0, output=b"fine")


@pytest.mark.parametrize(
    ("results", "outcome"),
    [
        ([LOUD, SILENT], RespondRequest(7, 70, b"fine", 0)),
        ([SILENT, LOUD], RespondRequest(7, 70, b"fine", 0)),
        ([LOUD, Result(code=3)], FailureRequest(7, 70, b"failed exit status 3")),
        ([Result(error="still running", disposition=Disposition.DETACHED)], FailureRequest(7, 70, b"lost")),
        ([Result(error="no result", disposition=Disposition.UNKNOWN)], FailureRequest(7, 70, b"lost")),
    ],
)
def test_the_results_of_all_named_handlers_become_one_outcome(results, outcome):
    specs = parse_handlers([f"query:job=./{number}.sh" for number in range(len(results))])
    event = QueryReceived(1, 7, 70, "job", b"", "asker", 60.0, wants_outcome=True)
    cause, sent = create_cause(event, specs, responds=True), []
    runs = {number: create_invocation(number, spec, event, cause) for number, spec in enumerate(specs)}
    answers = QueryAnswers(SimpleNamespace(ask=lambda request, _callback: sent.append(request)), runs, pytest.fail)
    for number, result in enumerate(results):
        answers.on_result(runs.pop(number), result)
    assert sent == [outcome]
