"""`query` when handlers of some nodes fail: what it shows, when it ends, and its exit code."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pytest

from tests.harness import Agent, Launcher, eventually
from tests.harness.commands import SERF, SERFMP, run_command

pytestmark = pytest.mark.integration

DEADLINE_S: Final = 60.0

LONG: Final = "-timeout=10m"
"""Longer than a command may take: a query that does not end early fails the test."""

HANDLERS: Final = [
    "query:works=echo fine",
    "query:fails=echo secret >&2; exit 3",
    "query:signal=kill -9 $$",
    "query:one-of-two=exit 1",
    "query:one-of-two=sleep 1; echo fine",
    "query:both=sleep 1; exit 1",
    "query:both=true",
    "query:too-long=head -c 2000 /dev/zero",
    {"on": ["query:missing"], "run": ["/no/such/program"]},
    {"on": ["query:reports"], "run": "echo out; echo disk full >&2; exit 4", "report_errors": True},
    {"on": ["query:reports-much"], "run": "yes | head -c 9998 >&2; echo end >&2; exit 4", "report_errors": True},
    {"on": ["query:retried"], "run": "exit 5", "retries": 1, "backoff": "10ms"},
]


@pytest.fixture
def agent(launch: Launcher, tmp_path: Path) -> Agent:
    (tmp_path / "agent.json").write_text(json.dumps({"event_handlers": HANDLERS}))
    return launch.serfmp("one", extra=[f"-config-file={tmp_path}/agent.json"])


def test_a_query_ends_with_the_reason_of_a_failure(agent: Agent) -> None:
    expected = {
        "works": ({"one": "fine\n"}, None),
        "fails": ({}, {"one": "exit status 3"}),
        "signal": ({}, {"one": "signal: killed"}),
        "one-of-two": ({"one": "fine\n"}, None),
        "both": ({}, {"one": "exit status 1"}),
        "too-long": ({}, {"one": "response exceeds limit of 1024 bytes"}),
        "missing": ({}, {"one": "the script could not be started"}),
        "reports": ({}, {"one": "exit status 4\ndisk full"}),
        "retried": ({}, {"one": "exit status 5"}),
    }
    for name, (responses, failures) in expected.items():
        done = run_command(agent, "query", "-format=json", LONG, name)
        shown = json.loads(done.stdout)
        assert (done.returncode, shown["Responses"], shown.get("Failures")) == (0, responses, failures), name
    text = json.loads(run_command(agent, "query", "-format=json", LONG, "reports-much").stdout)["Failures"]["one"]
    assert text.endswith("y\nend")
    assert 500 < len(text) < 600


@pytest.mark.parametrize(
    ("name", "expect", "code", "complaint"),
    [
        ("works", "1", 0, ""),
        ("works", "all", 0, ""),
        ("works", "2", 1, "Expected 2 responses, got 1\n"),
        ("fails", "0", 0, ""),
        ("fails", "1", 1, "Expected 1 response, got 0: one failed\n"),
        ("fails", "all", 1, "Expected 1 response, got 0: one failed\n"),
        ("unhandled", "all", 1, "Expected 1 response, got 0: one did not respond\n"),
    ],
)
def test_the_exit_code_follows_expect(agent: Agent, name: str, expect: str, code: int, complaint: str) -> None:
    timeout = "-timeout=1s" if name.startswith("unhandled") else LONG
    done = run_command(agent, "query", f"-expect={expect}", timeout, name)
    assert (done.returncode, done.stderr) == (code, complaint)


def test_expect_all_fails_if_no_member_is_asked(agent: Agent) -> None:
    done = run_command(agent, "query", "-expect=all", "-tag=role=none", "-timeout=1s", "works")
    assert (done.returncode, done.stderr) == (1, "Warning: no live member matches the filters\n")
    done = run_command(agent, "query", "-tag=role=none", "-timeout=1s", "works")
    assert (done.returncode, done.stderr) == (0, "Warning: no live member matches the filters\n")
    assert run_command(agent, "query", "-expect=some", "works").returncode == 1


@pytest.mark.interop
def test_agents_and_clients_of_the_original_serf_ignore_failures(launch: Launcher) -> None:
    ours = launch.serfmp("ours", handlers=["query:q=exit 3", "query:works=echo ours"])
    real = launch.serf("real", handlers=["query:q=exit 3", "query:works=echo real"], join=[ours])
    for agent in (ours, real):
        agent.wait_statuses({"ours": "alive", "real": "alive"}, DEADLINE_S)
    for agent, program, failures in ((ours, SERFMP, 1), (ours, SERF, 0), (real, SERFMP, 0), (real, SERF, 0)):

        def is_complete(agent: Agent = agent, program: Sequence[str] = program, failures: int = failures) -> bool:
            """Query again if an answer is missing: the real agent loses one at times."""
            done = run_command(agent, "query", "-timeout=4s", "q", program=program)
            assert done.returncode == 0
            assert "Total Responses: 0" in done.stdout
            assert done.stdout.count("Failure from ") <= failures
            shown = run_command(agent, "query", "-timeout=4s", "works", program=program).stdout
            return (
                done.stdout.count("Ack from ") == 2
                and done.stdout.count("Failure from 'ours': exit status 3") == failures
                and {"Response from 'ours': ours", "Response from 'real': real"} <= set(shown.splitlines())
            )

        eventually(is_complete, DEADLINE_S, f"all answers to {program} at {agent}")
