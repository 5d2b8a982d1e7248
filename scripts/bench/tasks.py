"""What a task that does nothing costs a host with the Debian package, beside 3.0.0 and `sudo`.

The CPU time is that of the whole host, so it includes systemd and its journal. No agent takes part.
"""

from __future__ import annotations

from typing import Final

from scripts.bench.bench import OURS, Bench
from tests.harness.debian import BUILD_TOOLS, debian_package, released_package
from tests.harness.hosts import hosts

OLD: Final = "3.0.0"
OLD_COMMIT: Final = "7b744684"
SUDO: Final = "sudo"

SETUP: Final = """
dpkg --install serfmp.deb
systemctl stop serfmp
systemctl start serfmp-tasks.socket
printf '#!/bin/sh\\n' > /etc/serfmp/tasks/nothing
chmod 755 /etc/serfmp/tasks/nothing
echo 'serfmp ALL=NOPASSWD: /etc/serfmp/tasks/nothing' > /etc/sudoers.d/nothing
"""

CALLER: Final = """
import json, socket, subprocess, sys, time

def read_cpu_ms():
    return int(open("/sys/fs/cgroup/cpu.stat").read().split()[1]) / 1000

def call_task():
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect("/run/serfmp-tasks.socket")
        connection.sendall(b'{"name": "nothing"}\\n')
        assert json.loads(connection.makefile().readlines()[-1]) == {"code": 0}

def call_sudo():
    subprocess.run(["sudo", "-n", "/etc/serfmp/tasks/nothing"], check=True)

call, count = call_sudo if sys.argv[1] == "sudo" else call_task, int(sys.argv[2])
call()
used, began = read_cpu_ms(), time.monotonic()
for _ in range(count):
    call()
print((read_cpu_ms() - used) / count, 1000 * (time.monotonic() - began) / count)
"""


def measure(bench: Bench) -> None:
    """Call the task as the agent's user, one run after another."""
    bench.require_root()
    bench.require("ip", "systemd-analyze", "sudo", "git", *BUILD_TOOLS)
    table = bench.table(OURS, OLD, SUDO)
    bench.log("building the packages")
    packages = debian_package(), released_package(OLD_COMMIT)
    with hosts("new", "old") as (new, old):
        for host, package in zip((new, old), packages, strict=True):
            host.copy(package, "/root/serfmp.deb")
            host.run(SETUP)
        for kind in bench.turns(bench.choose(9, short=1), table.columns):
            command = f"runuser -u serfmp -- /usr/bin/python3 -IS - {kind} {bench.choose(10, short=1)}"
            cpu_ms, ms = map(float, (old if kind == OLD else new).run(command, stdin=CALLER).split())
            table.add("a task: CPU time of the host, ms", kind, cpu_ms, at_most=0.75, times=OLD)
            table.add("… until it has ended, ms", kind, ms)
