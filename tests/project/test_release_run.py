"""`.ci/run --release` resumes: it skips what has passed on this commit, and nothing else.

The real script runs in a repository in which the programs of its steps only note that they ran.
"""

import os
import re
import shutil
import signal
import subprocess

import psutil
import pytest

from tests.harness import eventually, processes
from tests.harness.agents import ROOT
from tests.harness.programs import require

pytestmark = pytest.mark.integration

PROGRAM = """#!/bin/sh
echo "${0##*/} $*" >>build/ran
[ "$1" != --all ] || printf 'CPU seconds: tests/io=2.0\\n1 passed in 0s\\n'
[ "$1" != --all ] || [ ! -e "build/$2.sh" ] || . "./build/$2.sh"
"""
PROGRAMS = (
    *("scripts/test", "scripts/setup", "scripts/test-other-systems", ".venv/bin/python"),
    *("scripts/checks/test-oldest-dependencies", "scripts/checks/test-newest-python", "bin/micromamba", "bin/python"),
)


class Checkout:
    def __init__(self, path):
        self.path = path
        for name in (".ci/run", ".ci/expected-skips", "scripts/checks/steps.sh", "scripts/checks/kept_steps.sh"):
            self.write(name, (ROOT / name).read_text())
        for name in PROGRAMS:
            self.write(name, PROGRAM)
        # For a user other than root, and with all packages present, the script installs nothing.
        self.write("bin/id", "#!/bin/sh\necho 1000\n")
        self.write("bin/dpkg-query", "#!/bin/sh\necho installed\n")
        self.write("packaging/bundle/aarch64.lock", "")
        self.write(".gitignore", "/build\n")
        (path / "build").mkdir()
        self.git("init")
        self.commit()

    def write(self, name, text):
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(text)
        (self.path / name).chmod(0o755)

    def git(self, *words):
        environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *words]
        return subprocess.run(command, cwd=self.path, env=environment, capture_output=True, text=True, check=True)

    def commit(self):
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "--message=next")

    def start(self, *words):
        self.write("build/ran", "")
        environment = {
            "PATH": f"{self.path}/bin:{os.environ['PATH']}",
            "PYTHON": "python",
            "TMPDIR": f"{self.path}/build",
        }
        return subprocess.Popen(
            [self.path / ".ci/run", *words],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run(self, *words):
        with self.start(*words) as process:
            return process.communicate(timeout=120)[0], process.returncode

    @property
    def parts(self):
        """The parts of `scripts/test` that the last run has started."""
        return set(re.findall(r"(?m)^test --all (.*)", (self.path / "build/ran").read_text()))


@pytest.fixture
def checkout(tmp_path):
    require("git")
    return Checkout(tmp_path)


def read_table(output):
    rows = re.findall(r"(?m)^(\S+) +(\S+) +\d+:\d\d ", output.rpartition("\nstep ")[2])
    assert len(rows) == len(dict(rows))
    return dict(rows)


def test_only_the_failed_step_runs_again_and_the_table_has_all_steps(checkout):
    checkout.write("build/bundle.sh", "exit 1")
    first, code = checkout.run("--release")
    assert code == 1
    assert read_table(first)["bundle"] == "FAILED"
    count = len(checkout.parts)

    checkout.write("build/bundle.sh", "")
    second, code = checkout.run("--release")
    assert code == 0
    assert re.findall(r"(?m)^\S+", (checkout.path / "build/ran").read_text()) == ["setup", "python", "test"]
    assert checkout.parts == {"bundle"}
    assert read_table(second) == dict.fromkeys(read_table(first), "ok")
    assert f"commit {checkout.git('rev-parse', 'HEAD').stdout.strip()}:\nstep " in second
    assert re.search(rf"\ntotal +ok +\S+ +{count} ", second)
    assert f" {2 * count} tests/io" in second


@pytest.mark.parametrize(
    "number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL], ids=lambda one: one.name
)
def test_an_interrupted_run_resumes_with_the_step_that_was_running(checkout, number):
    checkout.write("build/bundle.sh", "touch build/hangs; exec sleep 120")
    with checkout.start("--release") as process:
        eventually((checkout.path / "build/hangs").exists, 60, "the step runs")
        os.killpg(process.pid, number)
    checkout.write("build/bundle.sh", "")
    assert checkout.run("--release")[1] == 0
    assert checkout.parts - {"simulations", "release-simulations"} == {"bundle", "real-kernel", "release-quiet"}


def test_ctrl_c_also_ends_the_simulations_in_the_background(checkout):
    checkout.write("build/simulations.sh", "echo $$ >build/new; mv build/new build/pid; exec sleep 120")
    checkout.write("build/bundle.sh", "touch build/hangs; exec sleep 120")
    with checkout.start("--release") as process:
        for name in ("pid", "hangs"):
            eventually((checkout.path / "build" / name).exists, 60, "the step runs")
        simulations = psutil.Process(int((checkout.path / "build/pid").read_text()))
        assert os.getsid(simulations.pid) != process.pid
        os.killpg(process.pid, signal.SIGINT)
    assert process.returncode == 130
    assert not processes.is_running(simulations)


def test_a_second_run_waits_for_the_first_and_takes_over_its_results(checkout):
    checkout.write("build/bundle.sh", "echo >>build/runs; until [ -e build/go ]; do sleep 0.1; done")
    with checkout.start("--release") as first:
        eventually((checkout.path / "build/runs").exists, 60, "the step runs")
        with checkout.start("--release") as second:
            assert "Waiting" in second.stdout.readline()
            checkout.write("build/go", "")
            for process in (first, second):
                process.communicate(timeout=120)
                assert process.returncode == 0
    assert (checkout.path / "build/runs").read_text() == "\n"


def test_a_submission_counts_for_the_release_but_always_runs_whole(checkout):
    for _ in range(2):
        checkout.run()
        assert checkout.parts == {"simulations", "processes", "quiet"}
    checkout.run("--release")
    assert checkout.parts.isdisjoint({"simulations", "processes", "quiet"})


def test_a_named_step_runs_again_and_its_failure_replaces_its_success(checkout):
    checkout.run("--release")
    checkout.write("build/quiet.sh", "exit 1")
    assert checkout.run("quiet")[1] == 1
    assert checkout.run("--release")[1] == 1
    assert checkout.parts == {"quiet"}


def test_a_flaky_test_is_still_listed_after_its_step_was_skipped(checkout):
    checkout.write("build/processes.sh", "echo FLAKY tests/test_it.py::test_race")
    checkout.run("processes")
    output, _ = checkout.run("--release")
    assert "processes" not in checkout.parts
    assert read_table(output)["processes"] == "flaky"
    assert output.endswith("    tests/test_it.py::test_race\n")


@pytest.mark.parametrize("change", ["a commit", "an edit", "a new file", "no repository"])
def test_a_result_does_not_count_for_other_sources(checkout, change):
    checkout.run("processes")
    if change == "no repository":
        shutil.rmtree(checkout.path / ".git")
    else:
        checkout.write("packaging/bundle/aarch64.lock" if change == "an edit" else "new.py", "\n")
    if change == "a commit":
        checkout.commit()
    output, code = checkout.run("--release")
    assert code == 0
    assert "processes" in checkout.parts
    assert ("not kept" in output) == (change != "a commit")


@pytest.mark.parametrize("edit", ["touch new.py", "echo >>.gitignore; git checkout .gitignore"])
def test_an_edit_during_the_run_keeps_later_steps_from_counting_even_if_it_is_undone(checkout, edit):
    checkout.write("build/processes.sh", edit)
    checkout.write("build/bundle.sh", "rm -f new.py")
    assert "changed during the run" in checkout.run("processes", "bundle")[0]
    checkout.write("build/processes.sh", "")
    checkout.write("build/bundle.sh", "")
    checkout.run("--release")
    assert checkout.parts >= {"processes", "bundle"}
