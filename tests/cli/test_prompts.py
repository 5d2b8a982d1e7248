"""On a real terminal, a likely mistake makes a typed command ask, and never makes a script hang."""

import os
import shlex
import shutil
import subprocess

import pytest

from tests.harness.agents import ROOT
from tests.harness.commands import SERFMP

pytestmark = [pytest.mark.integration, pytest.mark.linux]


@pytest.mark.parametrize(
    ("line", "typed", "asks", "has_deadline"),
    [
        ("COMMAND; :", "", False, False),
        ("set -m; COMMAND; :", "n\n", True, False),  # job control, as in an interactive shell
        ("SUDO COMMAND; :", "", False, False),
        ("set -m; SUDO COMMAND; :", "n\n", True, False),
        ("exec COMMAND", "n\n", True, True),
        pytest.param("exec COMMAND", "", True, True, marks=pytest.mark.long),
    ],
)
def test_only_a_typed_command_waits_for_an_answer(tmp_path, loopback, line, typed, asks, has_deadline):
    sudo = shutil.copy("/bin/sh", tmp_path / "sudo")
    line = line.replace("SUDO", shlex.join([str(sudo), "-c", '"$@"; :', "sudo"]))
    line = line.replace("COMMAND", shlex.join([*SERFMP, "event", f"-rpc-addr={loopback.endpoint()}", "a", "--force"]))
    ours, theirs = os.openpty()
    with os.fdopen(ours, "r+b", buffering=0) as terminal, os.fdopen(theirs, "r+b", buffering=0) as tty:
        terminal.write(typed.encode())
        words = ["setsid", "--ctty", "sh", "-c", line]
        done = subprocess.run(words, cwd=ROOT, stdin=tty, stderr=tty, stdout=subprocess.PIPE, timeout=90, check=False)
        tty.write(b"END\n")
        shown = b""
        while b"END" not in shown:
            shown += terminal.readline()
    assert (b"Warning" in shown, b"[y/N]" in shown, b"If you do not answer" in shown) == (True, asks, has_deadline)
    assert (b"Error connecting" in done.stdout) == (not typed)
