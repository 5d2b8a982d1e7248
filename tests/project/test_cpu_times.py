"""Each test is charged with the CPU time of its processes."""

import os
import subprocess
import sys

import pytest

from tests.harness.agents import ROOT
from tests.harness.cgroups import find_own_cgroup

pytestmark = pytest.mark.integration

TESTS = """
import pathlib, subprocess, sys

BURN = "import time\\nwhile time.process_time() < 0.5: pass"

def test_child():
    subprocess.run([sys.executable, "-c", BURN])

def test_orphan():
    subprocess.run(["sh", "-c", '"$0" -c "$1" &', sys.executable, BURN], stdout=subprocess.PIPE)

def test_idle():
    pathlib.Path("cgroup").write_text(pathlib.Path("/proc/self/cgroup").read_text())
"""


def measure(directory, workers):
    """Return the seconds of each test, and the output."""
    (directory / "pytest.ini").touch()
    (directory / "tests/one").mkdir(parents=True)
    (directory / "tests/one/test_it.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "scripts.checks.cpu_times", "-p", "no:serfmp", "-n", str(workers)]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "SERFMP_CPU_TIMES": "times/step.tsv"}
    output = subprocess.check_output(command, cwd=directory, env=environment, text=True)
    rows = [line.split("\t") for line in (directory / "times/step.tsv").read_text().splitlines()[1:]]
    return {row[-1].rpartition("::test_")[2]: float(row[0]) for row in rows}, output


def test_a_child_counts_for_its_test_and_its_directory(tmp_path):
    seconds, output = measure(tmp_path, 0)
    assert seconds["child"] - seconds["idle"] > 0.4
    printed = float(output.partition(" tests/one=")[2].split()[0])
    assert printed == pytest.approx(seconds["child"] + seconds["orphan"] + seconds["idle"], abs=0.1)


@pytest.mark.root
def test_for_root_an_orphan_counts_too_and_no_control_group_remains(tmp_path):
    seconds, _ = measure(tmp_path, 2)
    assert seconds["orphan"] - seconds["idle"] > 0.4
    name = (tmp_path / "cgroup").read_text().strip().rpartition("/")[2]
    assert name.startswith("tests-")
    assert not (find_own_cgroup() / name).exists()
