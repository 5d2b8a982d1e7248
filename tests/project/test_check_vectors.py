"""scripts/check_vectors.py, with a program that knows the answers and with one that does not."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
ANSWER = """
import json, sys
file = json.load(open("tests/data/vectors/messages.json"))
known = {vector["name"]: vector["decoded"] for vector in file["vectors"]}
for line in sys.stdin:
    print(json.dumps(known.get(json.loads(line)["name"], {"error": "malformed"})), flush=True)
"""


def check(program: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "scripts/check_vectors.py", sys.executable, "-c", program]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)


def test_a_program_that_decodes_all_vectors_passes() -> None:
    done = check(ANSWER)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "168 of 168 vectors passed\n"


def test_differences_and_crashes_are_reported() -> None:
    done = check(ANSWER.replace('["name"]: vector["decoded"]', '["name"]: {"messages": []}'))
    assert done.returncode == 1
    assert "ping:\n  expected" in done.stdout
    done = check("input()")
    assert (done.returncode, done.stdout) == (1, "ping: the program exited\n")
