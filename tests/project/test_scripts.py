"""The examples in the docstrings of scripts. Tests do not import scripts, so these show their calculations."""

import subprocess
import sys

import pytest

from tests.harness.agents import ROOT

pytestmark = pytest.mark.integration

WITH_EXAMPLES = [path for path in sorted((ROOT / "scripts").rglob("*.py")) if ">>> " in path.read_text()]

# As a module of its package: `python -m doctest FILE` would take `bench/__main__.py` for its own `__main__`.
RUN_EXAMPLES = "import doctest, importlib, sys; sys.exit(doctest.testmod(importlib.import_module(sys.argv[1])).failed)"


@pytest.mark.parametrize("module", [".".join(path.relative_to(ROOT).with_suffix("").parts) for path in WITH_EXAMPLES])
def test_the_examples_of_a_script_hold(module):
    command = [sys.executable, "-c", RUN_EXAMPLES, module]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
