"""How the end of a run is described in the log."""

from __future__ import annotations

import pytest

from serfmp.events.handlers.query_answers import failure_report
from serfmp.events.handlers.results import Disposition, Result, log_lines
from serfmp.model.run_policy import RunPolicy
from tests.events.samples import invocation


@pytest.mark.parametrize(
    ("result", "reason"),
    [
        (Result(0), ""),
        (Result(3), "exit status 3"),
        (Result(signal=9), "signal: killed"),
        (Result(signal=15), "signal: terminated"),
        (Result(signal=11), "signal: segmentation fault"),
        (Result(signal=6), "signal: aborted"),
        (Result(signal=15, timed_out=True), "time limit exceeded (signal: terminated)"),
        (Result(error="no such file"), "no such file"),
    ],
)
def test_the_reason_of_a_failure_has_serfs_words(result: Result, reason: str) -> None:
    assert result.reason == reason


@pytest.mark.parametrize("disposition", [Disposition.DETACHED, Disposition.UNKNOWN])
def test_other_members_are_not_told_that_a_task_without_a_result_never_started(disposition):
    assert (
        failure_report(invocation().spec, Result(error="private", disposition=disposition))
        == b"the task's result is unknown"
    )


def test_the_log_has_the_output_even_if_it_is_empty_and_the_failure_after_it() -> None:
    assert list(log_lines(invocation().spec, "member-join", Result(3))) == [
        ("DEBUG", "Event 'member-join' script output: "),
        ("ERR", "Error invoking script 'x.sh': exit status 3"),
    ]


def test_the_log_says_that_output_was_truncated() -> None:
    lines = list(log_lines(invocation().spec, "user", Result(0, output=b"\xff" * 8192, output_size=8193)))
    assert lines[0] == ("WARN", "Script 'x.sh' generated 8193 bytes of output, truncated to 8192")
    assert lines[1] == ("DEBUG", f"Event 'user' script output: {chr(0xDCFF) * 8192}")
    assert next(log_lines(invocation().spec, "query", Result(0, output_size=1), wants_tail=True))[0] == "DEBUG"


@pytest.mark.parametrize(
    ("result", "logged"),
    [
        (Result(1, output=b"no such version\n", output_size=16), "no such version"),
        (Result(1, output=b"x" * 600, output_size=600), "…" + "x" * 512),
        (Result(1, errors=b"x" * 600, errors_size=600), "…" + "x" * 512),
        (Result(1, errors=b"end\n", errors_size=600), "…end"),
        (Result(1, errors=b"y\n" * 50, errors_size=100), "…" + "\n".join("y" * 20)),
    ],
)
def test_the_log_has_the_end_of_what_a_failed_run_has_written(result: Result, logged: str) -> None:
    *_, (level, text) = log_lines(invocation(run=RunPolicy(separate=True)).spec, "user", result)
    assert (level, text) == ("ERR", f"Script 'x.sh' output before it failed: {logged}")


def test_the_log_has_the_standard_error_of_a_failed_run() -> None:
    separate = invocation(run=RunPolicy(separate=True))
    assert list(log_lines(separate.spec, "user", Result(1, output=b"out", output_size=3, errors=b"err\n"))) == [
        ("DEBUG", "Event 'user' script output: out"),
        ("DEBUG", "Event 'user' script errors: err\n"),
        ("ERR", "Error invoking script 'x.sh': exit status 1"),
        ("ERR", "Script 'x.sh' output before it failed: err"),
    ]
