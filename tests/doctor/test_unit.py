"""Which files `serfmp agent -check` and `serfmp doctor` read on a host with /etc/serfmp, here in a mount namespace."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.harness.agents import ROOT
from tests.harness.programs import require

pytestmark = [pytest.mark.integration, pytest.mark.root]

HOST = """
ip link set lo up
mount -t tmpfs tmpfs /run
mkdir /run/changes /run/work
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/changes,workdir=/run/work /etc
mkdir -p /etc/serfmp
echo 'workers = 99' > /etc/serfmp/cluster.toml
exec "$@"
"""


@pytest.mark.parametrize(
    ("command", "code", "text"),
    [
        ("agent -check", 1, "workers in /etc/serfmp/cluster.toml"),
        ("doctor", 1, "workers in /etc/serfmp/cluster.toml"),
        ("agent -check -bind=127.0.0.1", 0, "would not read /etc/serfmp"),
        # A plain agent gets as far as its address, which this host lacks.
        ("agent", 1, "No private IP address found"),
    ],
)
def test_only_the_checks_read_the_directory_of_the_unit(command: str, code: int, text: str) -> None:
    require("ip")
    words = ["unshare", "--mount", "--net", "sh", "-ec", HOST, "sh", sys.executable, "-m", "serfmp", *command.split()]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert text in done.stdout
    assert done.returncode == code
