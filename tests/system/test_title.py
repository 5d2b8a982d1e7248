"""The contract of `serfmp.system.title`, on each back end."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from serfmp.system import BACK_END

pytestmark = pytest.mark.integration

PROGRAM = r"""
from serfmp.system.title import set_title
set_title("serfmp: rpc (\udcff)")
print(flush=True)
input()
"""


def test_process_lists_show_the_title_where_the_system_has_titles():
    command = [sys.executable, "-c", PROGRAM]
    with subprocess.Popen(
        command, cwd=Path(__file__).parents[2], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout.readline()
        if BACK_END != "windows":
            assert " ".join(psutil.Process(child.pid).cmdline()).strip() == r"serfmp: rpc (\xff)"
        child.communicate(b"\n", timeout=60)
    assert child.returncode == 0
