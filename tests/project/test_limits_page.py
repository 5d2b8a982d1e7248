"""The page of limits is written from the constants."""

import subprocess
import sys

import pytest

from tests.harness.agents import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.smoke]


def test_the_page_is_up_to_date():
    written = subprocess.check_output([sys.executable, "-m", "scripts.manual.limits"], cwd=ROOT, text=True)
    assert (ROOT / "docs/reference/limits.md").read_text() == written
