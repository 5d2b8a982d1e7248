"""The pytest plugin that measures the CPU time of each test, with the processes that it starts.

It writes a row for each test to `build/cpu-times/STEP.tsv`, and prints the sums by directory, which `steps.sh` adds up.
A shared fixture counts for the tests that build it, use it and end it.

Each worker runs in a control group of its own. That needs root. For other users, only the processes that were waited
for count, which leaves out those of a killed agent.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Final

import pytest

from tests.harness.cgroups import find_own_cgroup

# Removed, so that the repetition of a test does not overwrite the record.
RECORD: Final = os.environ.pop("SERFMP_CPU_TIMES", None)

COLLECTION: Final = "(collection)"


class Meter:
    """Attaches the CPU time since the previous report to each report, in the process that runs the tests."""

    def __init__(self) -> None:
        self._cgroup: Path | None = None
        with contextlib.suppress(OSError):
            if (own := find_own_cgroup()) is not None:
                cgroup = Path(tempfile.mkdtemp(prefix="tests-", dir=own))
                cgroup.chmod(0o755)
                (cgroup / "cgroup.procs").write_text("0")
                self._cgroup = cgroup
        self._reported_s = 0.0
        self._collection_s = 0.0

    def _take(self) -> float:
        if self._cgroup is None:
            used_s = sum(os.times()[:4])
        else:
            used_s = int((self._cgroup / "cpu.stat").read_text().split()[1]) / 1e6  # the first line is `usage_usec`
        taken_s, self._reported_s = used_s - self._reported_s, used_s
        return taken_s

    def pytest_collection_finish(self) -> None:
        """Keep the collection out of the first test's time."""
        self._collection_s = self._take()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Add attributes, which xdist sends with the report."""
        report = yield
        vars(report).update(cpu_s=self._take(), collection_s=self._collection_s)
        self._collection_s = 0.0
        return report

    def pytest_unconfigure(self) -> None:
        """Remove the control group, unless a test has left a process in it."""
        if self._cgroup is not None:
            with contextlib.suppress(OSError):
                (self._cgroup.parent / "cgroup.procs").write_text("0")
                self._cgroup.rmdir()


class Record:
    """Adds up the reports of all workers."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._tests: dict[str, Counter[str]] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Count one phase of a test. The report of a crashed worker has no times."""
        cpu_s = getattr(report, "cpu_s", 0.0)
        times = {"cpu": cpu_s, "setup": cpu_s if report.when == "setup" else 0.0, "elapsed": report.duration}
        self._tests.setdefault(report.nodeid, Counter()).update(times)
        self._tests.setdefault(COLLECTION, Counter()).update({"cpu": getattr(report, "collection_s", 0.0)})

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Write the record, with the most expensive test first, and print the sums."""
        rows = ["CPU seconds\tof these in setup\telapsed seconds\ttest\n"]
        sums: Counter[str] = Counter()
        for test, times in sorted(self._tests.items(), key=lambda item: -item[1]["cpu"]):
            rows.append(f"{times['cpu']:.3f}\t{times['setup']:.3f}\t{times['elapsed']:.3f}\t{test}\n")
            sums.update({to_directory(test): times["cpu"]})
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text("".join(rows), encoding="utf-8")
        terminalreporter.write_line(" ".join(["CPU seconds:", *(f"{name}={s:.1f}" for name, s in sums.most_common())]))


def to_directory(test: str) -> str:
    """Return the directory under which a test is summed up.

    >>> [to_directory(test) for test in ("tests/io/rpc/test_a.py::test[a/b]", "tests/test_b.py::test", COLLECTION)]
    ['tests/io', 'tests', '(collection)']
    """
    return "/".join(test.partition("::")[0].split("/")[:-1][:2]) or test.partition("::")[0]


def pytest_configure(config: pytest.Config) -> None:
    """Measure where the tests run, and record where their reports arrive."""
    if not config.getoption("numprocesses", None):
        config.pluginmanager.register(Meter())
    if RECORD:
        config.pluginmanager.register(Record(Path(RECORD)))
