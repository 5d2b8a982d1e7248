"""The verdict on a handler, from facts."""

import pytest
from msgspec.structs import replace

from serfmp.events.handlers.drops import DropCause, Drops, Loss
from serfmp.events.handlers.history import Histories
from serfmp.events.handlers.results import Result
from serfmp.events.handlers.state import (
    FAILING_FOR,
    Facts,
    Failure,
    OldestRun,
    count_failures,
    judge,
)
from serfmp.model.handler_specs import Command, HandlerSpec

NOW = 1_000_000.0


def run(age, limit=0.0):
    return OldestRun("user:sync", NOW - age, limit)


def failure(event="user:backup", age=1.0, sequence=7):
    return Failure(event, "exit status 3", NOW - age, NOW - age + FAILING_FOR, sequence)


def drops(age, cause=DropCause.FULL_QUEUE):
    return Drops().add(Loss(cause, 2), NOW - age)


FAILED = [failure()]

CASES = {
    "idle": (Facts(), "ok", ""),
    "a queue that has just moved": (Facts(run=run(59), stalled_since=NOW - 59), "ok", ""),
    "a run within its timeout blocks others": (Facts(run=run(7000, 7200), stalled_since=NOW - 7000), "ok", ""),
    "a run just after its timeout": (Facts(run=run(69, 10)), "ok", ""),
    "a run long after its timeout": (Facts(run=run(70, 10)), "stuck", "inspect"),
    "a slow run without a timeout": (Facts(run=run(359)), "ok", ""),
    "an endless run": (Facts(run=run(360)), "stuck", "cancel"),
    "a run without a timeout blocks others": (Facts(run=run(60), stalled_since=NOW - 60), "stuck", "cancel"),
    "an event has just come behind it": (Facts(run=run(200), stalled_since=NOW - 1), "ok", ""),
    "a run has just got its turn": (Facts(run=run(1), stalled_since=NOW - 200), "ok", ""),
    "another handler blocks it": (Facts(stalled_since=NOW - 60), "stuck", "wait"),
    "a retry blocks others": (Facts(stalled_since=NOW - 60, is_retrying=True, failures=FAILED), "stuck", "give-up"),
    "a retry is pending": (Facts(is_retrying=True, would_wait=True, failures=FAILED), "failing", "retry"),
    "its failure was cleared": (Facts(is_retrying=True), "failing", "retry"),
    "the last event failed": (Facts(failures=FAILED, last_event=7), "failing", "run"),
    "a member may be back": (Facts(failures=[failure("member-leave")], last_event=7), "failing", "clear"),
    "a query may answer no": (Facts(failures=[failure("query:has")], last_event=7), "failing", "clear"),
    "another event came later": (Facts(failures=FAILED, last_event=8), "failing", "clear"),
    "a manual run would wait": (Facts(failures=FAILED, last_event=7, would_wait=True), "failing", "clear"),
    "a rollout failed": (Facts(failures=[failure("rollout:deploy", sequence=None)]), "failing", "clear"),
    "a service change failed": (Facts(failures=[failure("service-change:web", 1, None)]), "failing", "run-event"),
    "a template failed": (Facts(failures=FAILED, renders=True), "failing", "run"),
    "a value is being tried again": (Facts(failures=[failure("value:a")], would_wait=True), "failing", "retry"),
    "a day has passed": (Facts(failures=[failure(age=FAILING_FOR)]), "ok", ""),
    "a value is unapplied": (Facts(unapplied=["value:a"], failures=FAILED), "failing", "reload"),
    "events were dropped": (Facts(drops=drops(599)), "dropping", "enlarge"),
    "a longer queue survives no reboot": (Facts(drops=drops(1, DropCause.REBOOT)), "dropping", "resend"),
    "that was long ago": (Facts(drops=drops(600)), "ok", ""),
    "failing is worse than dropping": (Facts(drops=drops(1), failures=FAILED), "failing", "clear"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_facts_decide_state_and_remedy(case):
    facts, state, remedy = CASES[case]
    verdict = judge(facts, NOW)
    assert (verdict.state, verdict.remedy, bool(verdict.reason)) == (state, remedy, state != "ok")


@pytest.mark.parametrize("case", [name for name, (_, state, _) in CASES.items() if state in {"stuck", "failing"}])
def test_a_verdict_does_not_change_with_time_alone(case):
    assert judge(CASES[case][0], NOW + 5) == judge(CASES[case][0], NOW)


@pytest.mark.parametrize("case", CASES)
def test_no_state_hides_a_loss(case):
    lost = Drops().add(Loss(DropCause.REBOOT, 2, ["user:deploy"], (0.0, 90.0)), NOW)
    reason = judge(replace(CASES[case][0], drops=lost), NOW).reason
    assert "2 events (user:deploy)" in reason
    assert "1970-01-01 00:00:00 and 1970-01-01 00:01:30 UTC" in reason


def test_the_reason_has_the_latest_failure_and_the_state_began_with_the_first():
    verdict = judge(Facts(failures=[failure("user:a", 50), failure("user:b", 10)]), NOW)
    assert (verdict.reason, verdict.since) == ("user:b: exit status 3, and 1 more", NOW - 50)


@pytest.mark.parametrize(
    ("runs", "hours", "expected"),
    [
        ("a!", 1, 1),
        ("a! a! a!", 1, 3),
        ("a! a!", 25, 2),
        ("a! a!", 27, 0),
        ("a! a! a", 1, 0),
        ("a! a a!", 1, 1),
        ("a! b! c!", 1, 3),
        ("a! b a! b", 1, 2),
        ("a! b c!", 1, 1),
        ("a! a!! a!!!", 1, 1),
    ],
)
def test_failures_in_a_row_are_counted_however_rarely_the_handler_runs(runs, hours, expected):
    """Each word is a run, and `hours` pass after it. It has the name of the event, and a mark per failed attempt."""
    times, spec = [NOW], HandlerSpec((), Command("true"))
    histories = Histories(lambda: times[-1])
    for word in runs.split():
        histories.note_end(spec, f"user:{word[0]}", Result(code=int("!" in word)), attempt=len(word[2:]))
        times.append(times[-1] + hours * 3600)
    history = histories.peek(spec)
    facts = Facts(failures=list(history.failures.values()), failed_in_a_row=history.failed_in_a_row)
    assert count_failures(facts, times[-1]) == expected
