"""Startup stays within a budget of CPU instructions. Unlike a time, their number does not depend on the load.

Each count is relative to a Python that only imports our libraries, so that upgrading one changes the ratio little.
"""

import functools
import platform
import re
import subprocess
import sys

import pytest

from tests.harness.agents import ROOT
from tests.harness.programs import require

IS_REFERENCE = (sys.base_prefix, sys.version_info[:2], platform.machine()) == ("/usr", (3, 11), "x86_64")

pytestmark = [
    *(pytest.mark.integration, pytest.mark.long, pytest.mark.linux, pytest.mark.timeout(900)),
    pytest.mark.skipif(not IS_REFERENCE, reason="the budgets are for Debian 12's Python on x86-64"),
]

COMMANDS = {
    "members": 1.44,
    "event deploy v1": 1.43,
    "tags -set role=web": 1.42,
    "services": 1.99,
    "value get color": 1.87,
}
AGENT = 2.76
"""The measured ratios."""

TOLERANCE = 0.05
"""It also applies downward: record a speedup here, or it would hide a later slowdown."""

VALGRIND = ("valgrind", "--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null")
UNTIL_FORK = "import os; os.fork = lambda: os._exit(0); from serfmp.__main__ import program; program()"


def count(*words, directory="/tmp"):
    """Return the number of instructions of a Python program."""
    require("valgrind")
    variables = {"PATH": "/usr/bin:/bin", "PYTHONHASHSEED": "0", "TMPDIR": str(directory)}
    for prefix in ((), VALGRIND):  # the first run writes the bytecode
        command = [*prefix, sys.executable, "-c", *words]
        done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
    return int(re.search(r"I +refs: +([\d,]+)", done.stderr)[1].replace(",", ""))


@functools.cache
def count_imports(libraries):
    return count(f"import gc, os; gc.disable(); import {libraries}; os._exit(0)")


def test_each_command_stays_within_its_budget(launch, tmp_path):
    flags = ["-orchestration", "-standalone", f"-state-dir={tmp_path}/state", "-tag=svc.web=80"]
    agent = launch.serfmp("one", extra=flags)
    agent.connect().call("value-set", {"Key": "color", "Value": b"green"})
    program = f"import os; os.environ['SERF_RPC_ADDR'] = '{agent.options.rpc}'; {UNTIL_FORK}"
    ratios = {line: count(program, *line.split()) / count_imports("click, msgpack") for line in COMMANDS}
    assert ratios == pytest.approx(COMMANDS, rel=TOLERANCE)


def test_an_agent_stays_within_its_budget_until_its_first_fork(loopback, tmp_path_factory):
    directory = tmp_path_factory.mktemp("s")  # a short path, for unix sockets
    flags = f"-bind={loopback.endpoint()}", f"-rpc-addr={loopback.endpoint()}", f"-state-dir={directory}/state"
    ratio = count(UNTIL_FORK, "agent", *flags, directory=directory) / count_imports("click, msgpack, msgspec, zmq")
    assert ratio == pytest.approx(AGENT, rel=TOLERANCE)
