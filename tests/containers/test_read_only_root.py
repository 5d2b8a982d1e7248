"""Commands that need temporary files work where only /dev/shm is writable, as in a read-only container."""

import shlex
import subprocess
import sys

import pytest

from tests.harness.commands import SERFMP
from tests.harness.network import isolating_command

pytestmark = [pytest.mark.integration, pytest.mark.linux, pytest.mark.root]

PROGRAM = """
import os, pathlib, subprocess, sys
from serfmp.testing import Cluster

def run(*words):
    done = subprocess.run([*sys.argv[1:], *words], capture_output=True, text=True)
    print(done.stdout, done.stderr)

pathlib.Path("/dev/shm/agent.toml").write_text('retry_join = ["exec:echo 127.0.0.1:$((40 + 2))"]')
run("doctor", "-config-file=/dev/shm/agent.toml")
# As in the image. These belong to the container's own agent.
os.environ.update(CONFIGURATION_DIRECTORY="/dev/shm", STATE_DIRECTORY="/mnt")
with Cluster() as cluster:  # as `serfmp demo` does
    os.environ["SERF_RPC_ADDR"] = cluster[0].address
    pathlib.Path("/dev/shm/template").write_text("rendered")
    run("render", "-once", "-template=/dev/shm/template:/mnt/file:cat /mnt/file > /dev/shm/reloaded")
    print(pathlib.Path("/dev/shm/reloaded").read_text())
"""


def test_a_cluster_a_seed_command_and_a_template_need_no_writable_tmp():
    # The destination is a file that is mounted alone, so its lock needs a temporary directory too.
    script = f"""
        ip link set lo up
        mount -t tmpfs none /dev/shm
        mount -t tmpfs none /mnt; touch /mnt/file /dev/shm/file; mount --bind /dev/shm/file /mnt/file
        for place in /mnt $(stat --format=%m / /tmp /var/tmp); do mount -o remount,bind,ro $place; done
        cd /; unset TMPDIR
        exec {shlex.join([sys.executable, "-c", PROGRAM, *SERFMP])}
    """
    done = subprocess.run([*isolating_command(), "sh", "-ec", script], capture_output=True, text=True, check=False)
    assert done.stdout.endswith("rendered\n"), done.stdout + done.stderr
    assert "127.0.0.1:42" in done.stdout
    assert "temporary directory" not in done.stdout.lower()
