"""Commands that wait without a limit exit after a Ctrl-C that arrives just before the wait begins.

Such a signal only sets a flag in the interpreter, and interrupts no system call. `_thread.interrupt_main` has the same
effect at any later time, so these tests need not hit that moment.
"""

import select
import subprocess
import sys

import psutil
import pytest

from serfmp.testing import Cluster
from tests.harness import eventually
from tests.harness.commands import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.linux]

LIMIT_S = 30
"""Less than the minute after which `members -watch` reads all members again, which would end its wait too."""

PROGRAM = """
import _thread, os
from serfmp.__main__ import program

_thread.start_new_thread(lambda: (os.read(0, 1), _thread.interrupt_main()), ())
program()
"""


@pytest.fixture(scope="module")
def node():
    with Cluster(1) as cluster:
        cluster[0].client().set_value("color", b"green")
        yield cluster[0]


def has_printed(command, node):
    node.client().event("hello", coalesce=False)  # `monitor` prints nothing by itself
    return select.select([command.stdout], [], [], 1)[0]


@pytest.mark.parametrize(
    ("line", "code"), [("value watch", 1), ("members -watch", 1), ("monitor -log-level=err", 0), ("bus -follow", 1)]
)
def test_a_signal_that_interrupts_no_system_call_ends_the_command(node, line, code):
    words = [sys.executable, "-c", PROGRAM, *line.split(), f"-rpc-addr={node.address}"]
    with subprocess.Popen(words, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as command:
        try:
            eventually(lambda: has_printed(command, node), LIMIT_S, "it prints")
            eventually(lambda: psutil.Process(command.pid).status() == psutil.STATUS_SLEEPING, LIMIT_S, "it waits")
            command.stdin.close()
            assert command.wait(LIMIT_S) == code
        finally:
            command.kill()
