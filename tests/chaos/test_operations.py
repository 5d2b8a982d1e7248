"""The short form of scripts/bench/operations.py. Its times are no subject of a test."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.harness.agents import ROOT


@pytest.mark.quiet
@pytest.mark.timeout(400)
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("iptables"), reason="needs root and iptables")
def test_a_firewall_that_rejects_everything_for_a_moment_makes_no_member_fail(tmp_path):
    report = tmp_path / "report.json"
    command = [sys.executable, "-m", "scripts.bench.operations", "--short", "--json", report]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert report.exists(), ran.stderr
    figures = {row["what"]: row["figure"] for row in json.loads(report.read_text())["rows"]}
    assert figures["brief-reject: serfmp: false failures"] == 0, ran.stdout
