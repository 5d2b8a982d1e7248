"""The faults that `scripts/planted_faults.py` plants fit the present source, and the script judges them."""

import subprocess
import sys
import tomllib

from tests.harness.agents import ROOT


def test_the_text_of_each_fault_occurs_once_in_its_module():
    tables = tomllib.loads((ROOT / "scripts/planted_faults.toml").read_text())
    counts = {
        f"{module}: {name}": (ROOT / f"serfmp/{module}.py").read_text().count(old)
        for module, faults in tables.items()
        for name, (old, _new) in faults.items()
    }
    outdated = {fault: count for fault, count in counts.items() if count != 1}
    assert outdated == {}, "adapt the texts of these faults in scripts/planted_faults.toml"


def plant(*words):
    command = [sys.executable, "-m", "scripts.planted_faults", *words]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def test_the_simulator_notices_a_planted_fault():
    code, output = plant("-reach=simulator", "failed probes cause no suspicion")
    assert (code, output.splitlines()[-1]) == (0, "0 of 1 faults survive")


def test_the_test_that_notices_a_fault_is_named():
    code, output = plant("-reach=near", "a check falls one failure late")
    assert (code, "tests/services/test_health.py::test_" in output) == (0, True), output
