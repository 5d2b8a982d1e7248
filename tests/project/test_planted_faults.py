"""The faults that `scripts/planted_faults` plants fit the present source, and the script judges them."""

import ast
import subprocess
import sys
import tomllib

import pytest

from tests.harness.agents import ROOT

FAULTS = tomllib.loads((ROOT / "scripts/planted_faults/faults.toml").read_text())


@pytest.mark.parametrize("module", FAULTS)
def test_each_fault_has_one_place_in_its_module_and_leaves_valid_python(module):
    source = (ROOT / f"serfmp/{module}.py").read_text()
    for name, (old, new) in FAULTS[module].items():
        assert source.count(old) == 1, f"adapt the fault '{name}' in scripts/planted_faults/faults.toml"
        ast.parse(source.replace(old, new), filename=name)  # any test would notice a syntax error


def plant(*words):
    command = [sys.executable, "-m", "scripts.planted_faults", *words]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.integration
@pytest.mark.long
def test_the_simulator_notices_a_planted_fault():
    code, output = plant("-reach=simulator", "failed probes cause no suspicion")
    assert (code, output.splitlines()[-1]) == (0, "0 of 1 faults survive")


@pytest.mark.integration
@pytest.mark.long
def test_the_test_that_notices_a_fault_is_named():
    code, output = plant("-reach=near", "a check falls one failure late")
    assert (code, "tests/services/test_health.py::test_" in output) == (0, True), output
