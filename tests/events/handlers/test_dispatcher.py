"""Jobs: the runs that features such as rollouts request. Each gets exactly one result, and answers no query."""

from contextlib import closing

import pytest

from serfmp.config.handlers import parse_handlers
from serfmp.events.handlers.dispatcher import INPUT_LIMIT, Dispatcher
from serfmp.events.handlers.invocation import Job
from serfmp.events.handlers.ledger import Ledger
from serfmp.events.handlers.query_answers import QueryAnswers
from serfmp.events.handlers.results import Disposition
from serfmp.events.handlers.runner import Runner
from serfmp.model.events import UserEventReceived
from serfmp.process.table import Table
from tests.events.pool_rig import PoolRig, ScriptedExecutor, create_event, ignore


class Feature(PoolRig):
    """Submits jobs to the dispatcher of a worker, and collects their results by name."""

    def __init__(self):
        self.host, self.results = ScriptedExecutor(), []
        super().__init__(self.host)

    def create_worker(self, executors):
        ledger = Ledger(Table(self.child.descriptors["ledger"]), 1, ())
        channel = self.connect(self.child, members=False, on_event=ignore, after=-1)
        answers = QueryAnswers(channel, ledger.invocations, ignore)
        self.dispatcher = Dispatcher(self.child, ledger, Runner(self.child, executors), answers)

    def use_handler(self, **options):
        (self.spec,) = parse_handlers([{"name": "h", "run": "./h", "grace": 7} | options])

    def submit(self, name):
        job = Job(create_event(1, f"query:{name}"), lambda result: self.results.append((name, result)))
        number = self.dispatcher.submit(self.spec, job)
        assert name not in dict(self.results), "the feature has yet to store the number"
        self.advance()
        return number

    def exit(self, code=0, output=b""):
        self.host.runs[-1].exit(code, output)
        self.advance()

    @property
    def reasons(self):
        return [(name, result.reason) for name, result in self.results]


@pytest.fixture
def feature():
    with closing(Feature()) as feature:
        feature.use_handler()
        yield feature
        assert feature.sent == []


def test_a_job_reports_its_progress_and_then_only_the_result_of_its_last_attempt(feature):
    feature.use_handler(retries=2)
    number, dispatcher = feature.submit("deploy"), feature.dispatcher
    assert (dispatcher.pid(number), dispatcher.progress(number).output) == (feature.host.runs[0].pid, b"so far")
    feature.exit(1)
    assert (dispatcher.pid(number), dispatcher.progress(number).output, feature.results) == (0, b"", [])
    feature.advance(1)
    feature.exit(0, b"installed")
    feature.advance(60)
    assert [(result.reason, result.output) for _, result in feature.results] == [("", b"installed")]
    assert not feature.read_ledger().invocations


@pytest.mark.parametrize(("policy", "dropped"), [("drop-oldest", "second"), ("drop-newest", "third")])
def test_a_job_that_a_full_queue_drops_gets_a_number_and_a_result(feature, policy, dropped):
    feature.use_handler(queue={"limit": 1, "policy": policy})
    assert None not in [feature.submit(name) for name in ("first", "second", "third")]
    assert [(name, result.disposition) for name, result in feature.results] == [(dropped, Disposition.DROPPED)]


def test_a_manual_run_is_rejected_if_the_queue_is_full_or_the_event_too_large(feature):
    feature.use_handler(queue={"limit": 1, "policy": "drop-newest"})
    large = UserEventReceived(1, 1, "large", bytes(INPUT_LIMIT), coalesce=False)
    events = [large, create_event(1, "query:accepted"), create_event(1, "query:rejected")]
    assert [feature.dispatcher.submit(feature.spec, event) is not None for event in events] == [False, True, False]
    feature.advance()
    feature.exit(0, b"no response")
    assert feature.host.started == ["accepted"]


def test_a_withheld_job_finishes_its_attempt_but_starts_no_other(feature):
    feature.use_handler(retries=5)
    for number in [feature.submit("running"), feature.submit("queued")]:
        feature.dispatcher.withhold(number)
    feature.exit(1)
    assert feature.reasons == [("running", "exit status 1"), ("queued", "cancelled before it started")]
    assert (feature.host.started, feature.host.runs[0].stops) == (["running"], [])


def test_a_job_that_is_withheld_during_its_backoff_ends_immediately(feature):
    feature.use_handler(retries=5, backoff=60)
    number = feature.submit("deploy")
    feature.exit(1)
    feature.dispatcher.withhold(number)
    feature.advance()
    assert [result.disposition for _, result in feature.results] == [Disposition.CANCELLED]
    feature.advance(61)
    assert (feature.host.started, len(feature.results)) == (["deploy"], 1)


@pytest.mark.parametrize(("code", "reason"), [(0, ""), (1, "exit status 1")])
def test_a_job_that_its_feature_kills_is_not_retried_and_is_no_failure_of_the_handler(feature, code, reason):
    feature.use_handler(retries=5)
    feature.dispatcher.cancel(feature.submit("deploy"), "was killed")
    assert feature.host.runs[0].stops == [7]
    feature.exit(code)
    assert feature.reasons == [("deploy", reason)]
    assert not feature.dispatcher.histories.peek(feature.spec).failures


def test_a_failed_job_is_a_failure_of_the_handler_even_with_the_exit_status_of_an_answer(feature):
    feature.submit("deploy")
    feature.exit(1)
    assert len(feature.dispatcher.histories.peek(feature.spec).failures) == 1


def test_an_operators_cancel_fails_all_jobs_even_if_the_script_exits_with_0(feature):
    feature.submit("running")
    feature.submit("queued")
    feature.dispatcher.cancel_handler(feature.spec.identity, "an operator")
    feature.exit(0)
    assert feature.reasons == [("queued", "cancelled"), ("running", "cancelled")]


def test_a_timeout_fails_a_job_even_if_the_script_exits_with_0(feature):
    feature.use_handler(timeout=10)
    feature.submit("deploy")
    feature.advance(11)
    feature.exit(0)
    assert feature.reasons == [("deploy", "time limit exceeded (exit status 0)")]


def test_the_next_worker_discards_jobs_but_not_the_events_behind_them(feature):
    feature.submit("running")
    feature.submit("queued")
    feature.dispatcher.submit(feature.spec, create_event(1, "query:manual"))
    feature.start()
    feature.advance()
    feature.exit()
    assert (feature.host.started, feature.results) == (["running", "manual"], [])
    assert not feature.read_ledger().invocations


def test_the_pause_between_retries_doubles_up_to_five_minutes(feature):
    feature.use_handler(retries=5, backoff=100)
    feature.submit("a")
    for attempts, pause in enumerate([100, 200, 300, 300], 1):
        feature.exit(1)
        feature.advance(pause - 1)
        assert len(feature.host.runs) == attempts
        feature.advance(1)
        assert len(feature.host.runs) == attempts + 1


@pytest.mark.parametrize(("policy", "lost"), [("drop-oldest", 0), ("drop-newest", 1)])
def test_a_queue_of_one_loses_nothing_if_it_keeps_the_latest_run(feature, policy, lost):
    feature.use_handler(queue={"limit": 1, "policy": policy})
    for name in ("first", "second", "third"):
        feature.submit(name)
    assert feature.dispatcher._counters["serfmp.events.dropped"] == lost
    assert feature.dispatcher.drops.get(feature.spec.identity).number == lost
