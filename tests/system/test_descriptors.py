"""The contract of `serfmp.system.descriptors`, on each back end."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

PROGRAM = """
import importlib.util, socket
from serfmp.system.descriptors import allow_descriptors
before = 0
if importlib.util.find_spec("resource"):
    import resource
    before = 64
    resource.setrlimit(resource.RLIMIT_NOFILE, (before, 300))
assert allow_descriptors(200) == before
assert allow_descriptors(100) == 0
assert allow_descriptors(1000) == (before and 200)
for each in [socket.socket() for _ in range(250)]:
    each.close()
"""


def test_the_limit_of_open_files_rises_up_to_the_hard_limit_and_never_falls():
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=Path(__file__).parents[2], check=True, timeout=60)
