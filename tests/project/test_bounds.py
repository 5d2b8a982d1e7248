"""The declared limits, and the pages that are written from them."""

import subprocess
import sys

import pytest

from tests.harness.agents import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.smoke]


def test_every_limit_is_declared_with_a_documented_counter_and_the_page_is_up_to_date() -> None:
    command = [sys.executable, "-m", "scripts.manual.bounds", "--check"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
