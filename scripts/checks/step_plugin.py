"""The pytest plugin that `steps.sh` loads for each step. It records which tests failed.

In CI, it also prints the slowest tests, and keeps a failure by chance from costing a whole run: if only a few tests
failed, each runs again, alone. One that passes every time is printed as `FLAKY`, and does not fail the step.
A repetition has the options, directory and environment of the first run, so it also works under emulation.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Final

import pytest

MAX_REPEATED: Final = 5
"""Maximum number of failed tests that are repeated. More of them are no chance."""

REPETITIONS: Final = 2
SLOWEST: Final = 15

IS_CI: Final = os.environ.get("CI") == "true"

# Removed, so that workers, repetitions and the runs that tests start do not load this plugin.
os.environ.pop("PYTEST_PLUGINS", None)
FAILED_TESTS: Final = os.environ.pop("SERFMP_FAILED_TESTS", None)


def pytest_configure(config: pytest.Config) -> None:
    """Let pytest print the slowest tests."""
    if IS_CI and config.option.durations is None:
        config.option.durations = SLOWEST


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so it continues after pytest has printed the failures
def pytest_sessionfinish(session: pytest.Session) -> Generator[None, None, None]:
    """Repeat failed tests, and write those that remain failed to the file of the step."""
    yield
    terminal = session.config.pluginmanager.getplugin("terminalreporter")
    assert isinstance(terminal, pytest.TerminalReporter)  # noqa: S101  for mypy
    reports = [*terminal.getreports("failed"), *terminal.getreports("error")]
    failed = sorted({report.nodeid for report in reports})
    # Not after `-x`, a file that cannot be imported, or too many crashed workers.
    ended = {one.nodeid for found in terminal.stats.values() for one in found if isinstance(one, pytest.TestReport)}
    all_have_run = len(ended) == session.testscollected and ended.issuperset(failed) and not session.shouldfail
    if (
        IS_CI
        and session.exitstatus == pytest.ExitCode.TESTS_FAILED
        and all_have_run
        and 0 < len(failed) <= MAX_REPEATED
    ):
        # pytest blames the last test of a file for the teardown of a fixture that others may have spoiled.
        files = {one.nodeid: one.nodeid.partition("::")[0] for one in reports if one.when == "teardown"}
        failed = [test for test in failed if not is_flaky(files.get(test, test), session.config, terminal)]
        if not failed:
            session.exitstatus = pytest.ExitCode.OK
    if FAILED_TESTS:
        Path(FAILED_TESTS).write_text("".join(f"{shlex.quote(test)}\n" for test in failed), encoding="utf-8")


def is_flaky(test: str, config: pytest.Config, terminal: pytest.TerminalReporter) -> bool:
    """Repeat a test or a file, and print the result. Return whether it passed every time."""
    options = [word for word in config.invocation_params.args if word not in config.option.file_or_dir]
    if config.pluginmanager.hasplugin("xdist"):
        options.append("-n0")
    command = [sys.executable, "-m", "pytest", *options, "--verbosity=-1", test]
    for _ in range(REPETITIONS):
        done = subprocess.run(command, cwd=config.rootpath, capture_output=True, check=False)
        output = (done.stdout + done.stderr).decode(errors="replace")
        # A skipped test also exits with 0.
        if done.returncode or not re.search(r"^\d+ passed\b", output, re.MULTILINE):
            terminal.write_line(f"\nThis test did not pass alone either: {test}")
            for line in output.splitlines():
                terminal.write_line(f"    {line}")  # indented, so that steps.sh does not count it again
            return False
    terminal.write_line(f"FLAKY {test}")
    return True
